#!/usr/bin/env bash
# How the samples in this folder were written: write.sh QUORATE ENGINE OUTPUT_FOLDER
#
# QUORATE is the binary of release 0.3.0, and ENGINE is sled (directory format 7) or segments (format 5). Both hold
# machine version 3. It needs python3 with pika. The samples are never written again; copy this script for a later release.
#
#   data.tar.gz    a cluster of one after SIGKILL. The root and each shard have a snapshot, and entries after it
#   answers.tsv    arguments of a command, a tab, and one line of the JSON that it printed before the kill
#   backup         with sled: a backup of the same state, without the large bodies
set -euo pipefail
quorate=$(realpath "$1")
engine=$2
output=$(realpath "$3")
cd "$(mktemp -d)"
export QUORATE_ENDPOINT=127.0.0.1:17400

q() { "$quorate" "$@" >/dev/null; }

serve() {
    "$quorate" serve --name sample --data data --client-port 17400 --peer-port 17401 --http-port 17480 --amqp-port 17472 \
        --peers 127.0.0.1:17401 --log-engine "$engine" --log-keep-bytes 0 2>>log &
    node=$!
}

# Nothing ends by itself within ten years.
fill() { # name of a vhost and of its user
    q vhost add "$1"
    q user add "$1" --role monitor --password "password of $1"
    q permission set "$1" --vhost "$1" --configure '^[a-z]' --write '.*' --read '.+'
    q token create "$1" scraper --ttl 3653days
    q quota set vhost "$1" --queues 50 --bytes 1GiB
    q quota set user "$1" --connections 20 --channels 200

    python3 - "$1" <<'PYTHON'
import sys
from datetime import datetime
from decimal import Decimal

import pika

name = sys.argv[1]
years = 3653 * 24 * 3600 * 1000
login = pika.PlainCredentials(name, f"password of {name}")
connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", 17472, name, login))
channel = connection.channel()
channel.confirm_delivery()

channel.exchange_declare("rejects", "fanout", durable=True, internal=True)
channel.exchange_declare("tags", "headers", auto_delete=True, arguments={"alternate-exchange": "rejects"})
channel.queue_declare("failed", durable=True, arguments={"x-expires": years})
channel.queue_declare("tagged", durable=True, auto_delete=True, arguments={"x-message-ttl": years})
channel.queue_declare("jobs", durable=True, arguments={
    "x-max-priority": 200, "x-max-length": 100, "x-max-length-bytes": 100_000, "x-overflow": "reject-publish",
    "x-dead-letter-exchange": "rejects", "x-dead-letter-routing-key": "rejected", "x-delivery-limit": 7,
    "x-dedup-window": years, "x-consumer-timeout": 45_000,
})
channel.queue_bind("failed", "rejects")
channel.queue_bind("tagged", "tags", arguments={"x-match": "any", "count": 5, "region": "eu"})

channel.basic_publish("", "jobs", b"to be rejected", pika.BasicProperties(headers={"trace": "a1"}))
channel.basic_reject(channel.basic_get("jobs")[0].delivery_tag, requeue=False)
channel.basic_publish("", "jobs", b"requeued")
channel.basic_reject(channel.basic_get("jobs")[0].delivery_tag, requeue=True)
channel.basic_publish("", "jobs", b"once", pika.BasicProperties(priority=10, headers={"x-dedup-id": "order-1"}))
channel.basic_publish("", "jobs", b"later", pika.BasicProperties(headers={"x-delay": years}))
channel.basic_publish("", "jobs", b"urgent", pika.BasicProperties(
    content_type="text/plain", content_encoding="utf-8", delivery_mode=2, priority=200, correlation_id="c-1",
    reply_to="replies", expiration=str(years), message_id="m-1", timestamp=1_700_000_000, type="order", user_id=name,
    app_id="shop", headers={
        "région": "été", "flag": True, "count": 5, "large": 1 << 40, "price": Decimal("1.25"), "none": None,
        "at": datetime(2023, 11, 14, 22, 13, 20), "raw": b"\x00\xff", "list": [1, "a"], "table": {"inner": "b"},
    },
))
channel.basic_publish("tags", "key", b"by header", pika.BasicProperties(headers={"count": 5}))
connection.close()
PYTHON
    q publish jobs --vhost "$1" --body native --group gold --header trace=a2
}

fill_version_3() { # name of a vhost and of its user
    local -x QUORATE_VHOST=$1
    q policy set retries '^(?!jobs|failed|tagged)' --max-deliveries 9 --lease 50s --apply-to queues --priority 2
    q policy set cap '^limited$' max-length=1 --operator
    q queue declare limited --rate-limit 20/s --rate-burst 5 --group-rate-limit 100/min --group-rate-burst 2 --max-leased 8
    q exchange declare events --kind topic
    q exchange declare ring --kind x-consistent-hash
    q bind ring limited --key 3
    q permission set-topic "$1" events --write '^eu\.' --read '^us\.'
    q publish --exchange events --routing-key eu.lost --dedup-id "unroutable-$1" --body lost

    # The next 29 February that is a Monday is in 2044.
    q cron add leap --queue limited --at '0 9 * 2 1#5' --zone Asia/Tokyo --body leap --skip-if-pending
    q cron add decade --exchange events --routing-key eu.tick --every 3653days --body decade --content-type text/plain
    q cron add paused --queue limited --every 1h --body paused --group gold
    q cron pause paused
    q cron run paused

    q queue declare parcels --placement parcels
    q exchange declare depot --kind fanout --placement parcels
    q bind depot parcels
    for number in 0 1 2 3 4 5; do
        q publish --exchange depot --group "group-$number" --body "$1 $number"
    done
    # A node divides a consumer's prefetch among the partitions with SetCreditInEpoch.
    q queue declare drained --placement parcels
    q publish drained --group group-0 --body first
    q publish drained --group group-1 --body second
    q consume drained --count 2 --prefetch 4
    q placement default parcels
}

serve
trap 'kill -9 "$node"' EXIT
q placement create parcels --partitions 2
fill snapshot
fill_version_3 snapshot
q cluster snapshot
until "$quorate" cluster status --json | grep -q '"purged_index":[1-9]'; do sleep 0.1; done
fill tail
fill_version_3 tail

# Format 7 keeps the first in a slot, and the second in a file.
q queue declare sizes
for bytes in 10000 100000; do
    head -c "$bytes" /dev/zero | tr '\0' 7 | q publish sizes
done

{
    printf '%s list\n' vhost user permission token quota
    echo permission list-topics
    for vhost in snapshot tail; do
        for name in failed jobs tagged limited parcels; do
            printf '%s\n' "queue show $name --vhost $vhost" "browse $name --body --vhost $vhost"
        done
        printf '%s\n' "exchange show "{rejects,tags,events,ring,depot}" --vhost $vhost"
        printf '%s\n' "cron show "{leap,decade,paused}" --vhost $vhost" "policy list --vhost $vhost"
    done
} | while read -r -a arguments; do
    "$quorate" "${arguments[@]}" --json | sed "s/^/${arguments[*]}\t/"
done >"$output/answers.tsv"

kill -9 "$node"
wait "$node" || true
tar --owner=0 --group=0 --numeric-owner -C data -czf "$output/data.tar.gz" .

# A backup takes a snapshot, so it comes last.
serve
if [ "$engine" = sled ]; then
    q queue delete sizes
    q cluster backup "$output/backup"
fi
