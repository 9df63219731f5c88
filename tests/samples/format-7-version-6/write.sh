#!/usr/bin/env bash
# How the samples in this folder were written: write.sh QUORATE ENGINE OUTPUT_FOLDER
#
# QUORATE is the binary of release 0.6.0, and ENGINE is sled (directory format 7) or segments (format 5). Both hold
# machine version 6, and only what that version adds. It needs python3 with python-qpid-proton. The samples are never written again.
#
#   data.tar.gz   a cluster of one after SIGKILL. The vhost `snapshot` is in its snapshots, and `tail` in its logs
#   answers.tsv   arguments of a command, a tab, and one line of the JSON that it printed before the kill
#   tokens.tsv    a vhost, a queue, and the token of a lease whose message has a successor
#   bare-message  the properties, the application properties and the body of each AMQP 1.0 message, as they were sent
#   backup        with sled: a backup of the same state
set -euo pipefail
quorate=$(realpath "$1")
engine=$2
output=$(realpath "$3")
cd "$(mktemp -d)"
export QUORATE_ENDPOINT=127.0.0.1:17400

q() { "$quorate" "$@" >/dev/null; }

serve() {
    "$quorate" serve --standalone --name sample --data data --client-port 17400 --peer-port 17401 --http-port 17480 \
        --amqp-port 17472 --log-engine "$engine" --log-keep-bytes 0 2>>log &
    node=$!
    until q queue list 2>/dev/null; do sleep 0.1; done
}

ask() { echo "$* --vhost $QUORATE_VHOST" >>questions; }

# The message `held` is leased, and has a successor. `edit 2` has the turn of `edit 1`, and `cancelled` is gone.
fill_replacing() { # QUEUE FLAG...
    q queue declare "$1" --dedup-mode replace --dedup-delay-max 1h "${@:2}"
    q publish "$1" held --dedup-id held
    local token
    token=$("$quorate" lease "$1" --lease 12h --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["token"])')
    printf '%s\t%s\t%s\n' "$QUORATE_VHOST" "$1" "$token" >>"$output/tokens.tsv"
    q publish "$1" 'edit 1' --dedup-id edit
    q publish "$1" successor --dedup-id held
    q publish "$1" 'edit 2' --dedup-id edit
    q publish "$1" cancelled --dedup-id cancelled
    q publish "$1" --dedup-id cancelled --cancel
    q publish "$1" later --dedup-id later --delay 3653days
    ask browse "$1" --state ready --body
    ask browse "$1" --state delayed --body
}

# `billing` has read two messages, `search` was only reset, and `gone` is deleted.
fill_stream() { # STREAM FLAG...
    q queue declare "$1" --type stream "${@:2}"
    printf '%s\n' {0..4} | q publish "$1" --lines
    q read "$1" --reader billing --from first --count 2
    q reader reset "$1" search --to 3
    q reader reset "$1" gone --to first
    q reader delete "$1" gone
    ask reader list "$1"
}

# Each of the queues gets a message with the annotation `x-opt-modified`: `annotated` by a failure, and `failed` as a dead letter.
fill_amqp1() {
    q queue declare failed
    q queue declare annotated --dead-letter failed
    python3 - "$QUORATE_VHOST" "$output/bare-message" <<'PYTHON'
import sys
import uuid
from pathlib import Path

from proton import Delivery, Message, int32, symbol
from proton.utils import BlockingConnection

connection = BlockingConnection("amqp://guest:guest@127.0.0.1:17472", virtual_host=f"vhost:{sys.argv[1]}")
message = Message(
    durable=True,
    id=uuid.UUID(int=7),
    subject="order",
    group_id="shop",
    annotations={symbol("x-opt-published"): "by the sender"},
    properties={"count": int32(5), "région": "été"},
    body={"items": [1, 2.5, None]},
)
encoded = bytes(message.encode())
Path(sys.argv[2]).write_bytes(encoded[encoded.index(b"\x00\x53\x73") :])
sender = connection.create_sender("/queues/annotated")
for is_dead_letter in (True, False):
    sender.send(message)
    receiver = connection.create_receiver("/queues/annotated", credit=0)
    receiver.receive()
    delivery = receiver.fetcher.unsettled.popleft()
    delivery.local.failed = True
    delivery.local.undeliverable = is_dead_letter
    delivery.local.annotations = {symbol("x-opt-modified"): "by the receiver"}
    delivery.update(Delivery.MODIFIED)
    delivery.settle()
    receiver.close()
connection.close()
PYTHON
    for name in annotated failed; do ask browse "$name" --body; done
}

fill() { # VHOST
    local -x QUORATE_VHOST=$1
    q vhost add "$1"
    fill_replacing latest
    fill_replacing latest-moved
    q placement move latest-moved --to one
    fill_stream events
    fill_stream placed --placement one
    fill_amqp1
    q exchange declare random --kind x-local-random
    q bind random failed
    ask exchange show random
}

trap 'jobs -p | xargs -r kill -9' EXIT
rm -f "$output/tokens.tsv"
serve
q placement create one --partitions 1
fill snapshot
q cluster snapshot
fill tail

while read -r -a arguments; do
    "$quorate" "${arguments[@]}" --json | sed "s/^/${arguments[*]}\t/"
done <questions >"$output/answers.tsv"
kill -9 "$node"
wait "$node" || true
tar --owner=0 --group=0 --numeric-owner -C data -czf "$output/data.tar.gz" .

# A backup takes a snapshot, so it comes last.
if [ "$engine" = sled ]; then
    serve
    q cluster backup backup
    cp backup "$output/backup"
fi
