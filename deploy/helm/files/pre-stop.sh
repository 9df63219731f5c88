#!/usr/bin/env bash
# The preStop hook of a node: returns when the node may stop. The StatefulSet controller deletes a pod even if one with a
# lower ordinal is down, but the node runs on until this returns. deploy/kubernetes.yaml has a copy.
#
#   pre-stop.sh NAME [OPTIONS_OF_QUORATE...]
name=$1 own=${POD_NAME##*-} domain=$1-nodes.$POD_NAMESPACE.svc
ask=(quorate cluster safe-to-stop "$POD_NAME" --endpoint "$POD_NAME.$domain" --timeout 10s "${@:2}")

# A leader of 0.6.0 refuses the cluster's secret. It takes the first administrator, or no login.
is_safe() {
    reason=$("${ask[@]}" 2>&1) && return
    [[ $? == 1 && $reason != *"is not safe to stop"* ]] || return
    reason=$(
        unset QUORATE_CLUSTER_SECRET
        [ -z "${QUORATE_INITIAL_ADMIN:-}" ] ||
            export QUORATE_USER=$QUORATE_INITIAL_ADMIN QUORATE_PASSWORD=$QUORATE_INITIAL_ADMIN_PASSWORD
        "${ask[@]}" 2>&1
    )
}

resolves() { getent ahosts "$1" >/dev/null; }

is_ready() {
    timeout 5 bash -c "exec 3<>/dev/tcp/$name-$1.$domain/7480 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && head -1 <&3" |
        grep -q ' 200 '
}

others_are_ready() {
    local pod=0
    while ((pod < 3 || pod <= own)) || resolves "$name-$pod.$domain"; do
        ((pod == own)) || is_ready $pod || { reason="$name-$pod is not ready; $reason" && return 1; }
        pod=$((pod + 1))
    done
}

# Clients of the node that restarted last reconnect meanwhile. Older controllers ignore minReadySeconds.
sleep 15
unserved=0 shown=
until is_safe; do
    # Readiness decides if the node gives no verdict, or may itself be cut off.
    if [[ $reason != *"is not safe to stop"* ]] || ! is_ready "$own"; then
        others_are_ready && break
    fi
    # Nothing is left to protect if DNS works, and every pod has been unready or terminating for longer than an election.
    if resolves "$name-ready.$POD_NAMESPACE.svc" || ! resolves kubernetes.default.svc; then
        unserved=0
    elif ((++unserved > 10)); then
        break
    fi
    [ "$reason" = "$shown" ] || echo "preStop waits: $reason" >>/proc/1/fd/2
    shown=$reason
    sleep 3
done
