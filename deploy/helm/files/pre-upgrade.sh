#!/usr/bin/env bash
# Refuses an upgrade that would lock clients out unasked, or restart a node that is not safe to stop. Removes the members whose
# pods the StatefulSet is about to delete, so that they do not count as failed voters.
#
#   pre-upgrade.sh NAME REPLICA_COUNT HOSTS_BY_ORDINAL...
set -euo pipefail
name=$1 count=$2 hosts=("${@:3}")

refuse() {
    echo "$1. Repair that, or force the upgrade with --no-hooks." >&2
    exit 1
}

resolves() { getent ahosts "$1" >/dev/null; }

# Prints the status line of a pod's /readyz, or the error.
readyz() {
    timeout 5 bash -c "exec 3<>/dev/tcp/$1/7480 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && head -1 <&3" 2>&1 || true
}

# Waits out an election, during which no pod is ready.
is_ready() {
    local deadline=$((SECONDS + 10))
    until [[ $(readyz "$1") == *" 200 "* ]]; do
        resolves "$1" && ((SECONDS < deadline)) || return 1
        sleep 1
    done
}

# The controller restarts the pods from the highest down, and waits for each. So those below an unready pod restart only
# after it has recovered, and the rollback of a failed update passes.
check_restarts() {
    local pod reason unanswered=
    # Fewer nodes have no majority during any restart.
    ((count >= 3)) || return 0
    for ((pod = count - 1; pod >= 0; pod--)); do
        if ! is_ready "${hosts[pod]}"; then
            [ -z "$unanswered" ] || refuse "$name-$pod is not ready, and safe-to-stop gives no verdict: $unanswered"
            return
        fi
        reason=$(quorate cluster safe-to-stop "$name-$pod" --wait --timeout 5s 2>&1) && continue
        [[ $reason != *"is not safe to stop"* ]] || refuse "$reason"
        unanswered=$reason
    done
}

# An anonymous call shows whether the running nodes admit clients without a login.
if [ -z "${QUORATE_OPEN:-}" ] && env -u QUORATE_CLUSTER_SECRET quorate auth status >/dev/null 2>&1; then
    echo "The cluster admits clients without a login, and this upgrade would lock them out. Set open=true to keep admitting them." \
        "Or give them logins, and then set open=false or run 'quorate auth enable'." >&2
    exit 1
fi

# A node of 0.6.0 refuses the cluster's secret. It takes the first administrator, or no login.
if [[ $(quorate auth status --json 2>&1) == *LOGIN_REFUSED* ]]; then
    unset QUORATE_CLUSTER_SECRET
    [ -z "${QUORATE_INITIAL_ADMIN:-}" ] ||
        export QUORATE_USER=$QUORATE_INITIAL_ADMIN QUORATE_PASSWORD=$QUORATE_INITIAL_ADMIN_PASSWORD
fi

if ! status=$(quorate cluster status --json); then
    status='' answers=''
    for host in "${hosts[@]:count}"; do
        ! resolves "$host" || refuse "cannot lower replicaCount to $count: the cluster has no leader, or refuses this job's login or TLS settings"
    done
    # An upgrade that deletes no pod may be the repair, but silence does not show that the nodes are down.
    for host in "${hosts[@]:0:count}"; do
        ! resolves "$host" || answers+="$(readyz "$host") "
    done
    [[ $answers =~ HTTP|refused ]] || { [ -z "$answers" ] && resolves kubernetes.default.svc; } ||
        refuse "the state of the cluster is unknown: DNS fails, or no pod answers"
fi

check_restarts
numbers=$(grep -oE "\"name\": ?\"$name-[0-9]+\"" <<<"$status" | sed -E 's/.*-([0-9]+)"/\1/' | sort -nru || true)
for number in $numbers; do
    if ((number >= count)); then
        for host in "${hosts[@]:0:count}"; do
            is_ready "$host" || refuse "cannot lower replicaCount to $count: $host would remain, and is not ready"
        done
        quorate cluster remove "$name-$number"
        check_restarts
    fi
done
