#!/usr/bin/env bash
# How the sample in this folder was written: write.sh QUORATE OUTPUT_FOLDER
#
# QUORATE is the released binary. The sample is never written again; copy this script for a later format.
#
#   data.tar.gz    a cluster of one after SIGKILL: a snapshot, a purged log, and entries after the snapshot
#   answers.tsv    arguments of a command, a tab, and one line of the JSON that it printed before the kill
set -euo pipefail
quorate=$(realpath "$1")
output=$(realpath "$2")
cd "$(mktemp -d)"
export QUORATE_ENDPOINT=127.0.0.1:17400

q() { "$quorate" "$@" >/dev/null; }
token() { "$quorate" lease "$1" --json | sed 's/.*"token":"\([^"]*\)".*/\1/'; }

# Every setting differs from its default, and messages are in every state that does not end by itself.
fill() { # prefix of all names
    q queue declare "$1.failed"
    q queue declare "$1.plain" --max-deliveries 1
    q queue declare "$1.jobs" --lease 45s --max-deliveries 7 --dead-letter "$1.failed" --max-length 5000 \
        --max-bytes 64MiB --overflow drop-head --backoff-initial 2s --backoff-max 90s --priority-ageing 1h \
        --group-concurrency 3 --group-weight gold=5 --dedup-window 2h --dedup-max-ids 777
    q exchange declare "$1.rest" --kind fanout
    q exchange declare "$1.orders" --kind topic --alternate "$1.rest" --dedup-window 1h --dedup-max-ids 555
    q exchange declare "$1.tags" --kind headers
    q queue declare "$1.single" --single-active-consumer --message-ttl 1day \
        --dead-letter-exchange "$1.rest" --dead-letter-key expired
    q queue update "$1.failed" --lease 2m
    q exchange update "$1.rest" --dedup-max-ids 333
    q bind "$1.orders" "$1.jobs" --key 'order.*'
    q bind "$1.orders" "$1.plain" --key 'order.#'
    q bind "$1.rest" "$1.failed"
    q bind "$1.tags" "$1.plain" --header region=eu --present tenant --any

    q publish "$1.jobs" --body 'to be rejected' --header trace=a1
    q dead-letter "$(token "$1.jobs")" --reason 'no such picture'
    q publish "$1.plain" --body 'to be dead'
    q nack "$(token "$1.plain")" --reason 'out of memory'
    q publish "$1.plain" --body 'to be acked'
    q ack "$(token "$1.plain")"
    q publish "$1.jobs" --body urgent --priority 9 --group gold --dedup-id order-1 --header région=été
    q publish "$1.jobs" --body later --delay 3600days
    q publish --exchange "$1.orders" --routing-key order.placed --body 'in two queues'
    q publish --exchange "$1.tags" --header region=eu --body 'by header'
    q publish "$1.jobs" --count 12 --size 200
    q publish "$1.plain" --count 1 --size 20000
    q queue pause "$1.single"
}

"$quorate" serve --name sample --data data --client-port 17400 --peer-port 17401 --http-port 17480 \
    --peers 127.0.0.1:17401 --log-keep-bytes 0 2>log &
node=$!
fill snapshot
q cluster snapshot
until "$quorate" cluster status --json | grep -q '"purged_index":[1-9]'; do sleep 0.1; done
fill tail

for prefix in snapshot tail; do
    for name in failed plain jobs single; do
        printf '%s\n' "queue show $prefix.$name" "browse $prefix.$name --body"
    done
    printf '%s\n' "exchange show $prefix."{rest,orders,tags}
done | while read -r -a arguments; do
    "$quorate" "${arguments[@]}" --json | sed "s/^/${arguments[*]}\t/"
done >"$output/answers.tsv"

kill -9 "$node"
wait "$node" || true
tar --owner=0 --group=0 --numeric-owner -C data -czf "$output/data.tar.gz" .
