#!/usr/bin/env bash
# How the samples in this folder were written: write.sh QUORATE OUTPUT_FOLDER
#
# QUORATE is the binary of the release that names the folder. It needs jq. A sample is never written again; run this script
# for each new release. It fails if the cluster does not stop as described here, which a busy machine can cause. Then repeat it.
#
# A sample has the three voters of a cluster, which were killed one after another:
#
#   lagging.tar.gz   the first. The others have purged the entries that it needs next
#   follower.tar.gz  the second. It has every confirmed message
#   leader.tar.gz    the last, which led the root and the shard of `placed`. Its logs end with uncommitted publishes
#   messages.tsv     the history of the messages: an event, a queue, a label, and a length in bytes or the token of a lease.
#                    The events are confirmed, leased, acked and uncommitted. A body is its label, padded with dots
#   answers.tsv      arguments of a command, a tab, and one line of its JSON: the first delivery, and each voter's last status
#
# The queue `jobs` is in the root. From 0.3.0 on, `placed` is in a shard with three replicas. From 0.4.0 on, `moving` is in a
# move from the root to another shard. From 0.2.0 on, one voter has the log engine segments, and the others have sled.
set -euo pipefail
shopt -s inherit_errexit
quorate=$(realpath "$1")
mkdir -p "$2"
output=$(realpath "$2")
cd "$(mktemp -d)"

# The data keeps these addresses, and a node that opens it calls them. So they must be addresses that no test listens on.
network=127.81.0
export QUORATE_ENDPOINT=$network.1:9400,$network.2:9400,$network.3:9400
declare -A processes

q() { "$quorate" "$@" >/dev/null; }

fail() {
    echo "$1; the nodes' logs are in $PWD" >&2
    exit 1
}

await() { # COMMAND...
    local deadline=$((SECONDS + 60))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || fail "timed out: $*"
        sleep 0.1
    done
}

has_option() { # OPTION COMMAND...
    [[ $("$quorate" "${@:2}" --help 2>/dev/null) == *"$1"* ]]
}

# The long election timeout keeps the last leader in office while it takes the uncommitted publishes.
serve() { # NODE FLAG...
    "$quorate" serve --name "voter-$1" --data "voter-$1" --bind "$network.$1" --client-port 9400 --peer-port 9401 --http-port 9480 \
        --peers "${QUORATE_ENDPOINT//9400/9401}" --log-keep-bytes 0 --election-timeout-min 4s --election-timeout-max 6s \
        "${@:2}" 2>"voter-$1.log" &
    processes[$1]=$!
}

# Without a leader, the command prints the status and then fails.
status() { # NODE FILTER
    { "$quorate" cluster status --endpoint "$network.$1:9400" --json 2>>status.log || true; } |
        jq --exit-status --compact-output ".nodes[] | select(.address == \"$network.$1:9400\") | $2"
}

shard() { # PLACEMENT FILTER
    "$quorate" placement show "$1" --json | jq --exit-status --raw-output ".shards[0] | $2"
}

create_placement() { # NAME
    q placement create "$1" --partitions 1
    await shard "$1" '.state == "ok"'
}

lead() { # NODE
    status "$1" '.role == "leader"' || { q cluster transfer-leader "voter-$1" && false; }
}

record() { (IFS=$'\t' && echo "$*" >>messages.tsv); }

record_status() { # NODE
    status "$1" . | sed 's/^/cluster status\t/' >>answers.tsv
}

publish() { # QUEUE LABEL BYTES FLAG...
    local dots
    dots=$(head -c $(($3 - ${#2})) /dev/zero | tr '\0' .)
    q publish "$1" --body "$2$dots" "${@:4}"
}

lease() { # QUEUE
    local delivery
    delivery=$("$quorate" lease "$1" --lease 12h --wait 30s --json)
    [ -e answers.tsv ] || printf 'lease %s\t%s\n' "$1" "$delivery" >answers.tsv
    record leased "$1" "$(jq --raw-output '.body | split(".")[0]' <<<"$delivery")" "$(jq --raw-output .token <<<"$delivery")"
}

ack_oldest_lease() { # QUEUE
    local acked label token
    acked=$(grep -c "^acked"$'\t'"$1" messages.tsv || true)
    IFS=$'\t' read -r _ _ label token < <(grep "^leased"$'\t'"$1" messages.tsv | sed -n "$((acked + 1))p")
    q ack "$token"
    record acked "$1" "$label" "$token"
}

# Each round also leases and acks messages of the round before. Format 7 keeps the three lengths under a key, in a slot and in a file.
write_round() { # NAME
    local queue number lengths=(100 100 100 100 10000 100000)
    for queue in "${queues[@]}"; do
        for number in "${!lengths[@]}"; do
            publish "$queue" "$queue-$1-$number" "${lengths[number]}"
            record confirmed "$queue" "$queue-$1-$number" "${lengths[number]}"
        done
        for _ in 1 2 3; do lease "$queue"; done
        for _ in 1 2; do ack_oldest_lease "$queue"; done
    done
}

# The command prints its first line when the move has begun. The follower stops then, so the move cannot end.
stop_follower_in_a_move() {
    local line
    mkfifo progress
    "$quorate" placement move moving --to target --max-pause 3653days 2>progress &
    exec 3<progress
    read -r line <&3
    kill -STOP "${processes[$follower]}"
    [[ $line == moving* ]] || fail "the move has not begun: $line"
}

write_uncommitted() {
    local queue publishers=()
    for queue in "${queues[@]}"; do
        [ "$queue" != moving ] || continue
        publish "$queue" "$queue-uncommitted" 100 --timeout 3s 2>/dev/null &
        publishers+=($!)
        record uncommitted "$queue" "$queue-uncommitted" 100
    done
    for publisher in "${publishers[@]}"; do
        ! wait "$publisher" || fail "a publish was confirmed without a majority"
    done
}

pack() { # NODE ROLE
    kill -KILL "${processes[$1]}"
    wait "${processes[$1]}" 2>/dev/null || true
    tar --owner=0 --group=0 --numeric-owner -C "voter-$1" -czf "$2.tar.gz" .
}

trap 'jobs -p | xargs -r kill -KILL' EXIT
serve 1
serve 2
if has_option --log-engine serve; then serve 3 --log-engine segments; else serve 3; fi
for node in 1 2 3; do
    await status "$node" '.leader != null and .machine_version == .machine_version_max'
done

queues=(jobs)
leader=1
await q queue declare jobs
if has_option --partitions placement create; then
    queues+=(placed)
    create_placement one
    q queue declare placed --placement one
    leader=$(shard one '.replicas[] | select(.role == "leader") | .node_name | ltrimstr("voter-")')
fi
if has_option --max-pause placement move; then
    queues+=(moving)
    # A target of its own, because a shard that awaits the definitions of a move takes no uncommitted publish.
    create_placement target
    q queue declare moving
fi
follower=$((leader % 3 + 1))
lagging=$((follower % 3 + 1))
await lead "$leader"

write_round all
record_status "$lagging"
lagging_index=$(status "$lagging" .last_log_index)
pack "$lagging" lagging

export QUORATE_ENDPOINT=$network.$leader:9400
write_round snapshot
q cluster snapshot "$network.$leader:9400" "$network.$follower:9400"
for node in "$leader" "$follower"; do await status "$node" ".purged_index > $lagging_index + 10"; done
write_round tail

record_status "$follower"
if [[ ${queues[*]} == *moving ]]; then stop_follower_in_a_move; else kill -STOP "${processes[$follower]}"; fi
write_uncommitted
pack "$follower" follower
record_status "$leader"
status "$leader" '.last_log_index > .committed_index' >/dev/null || fail "the leader has committed its whole log"
pack "$leader" leader

! grep -qE 'switch the moved queues|undo move' "voter-$leader.log" || fail "the move has ended"
while read -r _ _ label _; do
    grep -rqF "$label" "voter-$leader" || fail "the leader lacks $label"
    ! grep -rqF "$label" "voter-$follower" || fail "the follower has $label"
done < <(grep ^uncommitted messages.tsv)
cp {lagging,follower,leader}.tar.gz {messages,answers}.tsv "$output"
