#!/usr/bin/env bash
# How the samples in this folder were written: write.sh QUORATE ENGINE OUTPUT_FOLDER
#
# QUORATE is the binary of release 0.4.0, and ENGINE is sled (directory format 7) or segments (format 5). Both hold
# machine version 4. It runs ../format-7/write.sh with that binary, and adds the vhost `version-4` to the result.
# It needs python3 with pika. The samples are never written again.
#
#   data.tar.gz     the only voter after SIGKILL. The new vhost is in its logs
#   standby.tar.gz  its standby, which was killed before the last publish. The rest of the new vhost is in its snapshots
#   answers.tsv     arguments of a command, a tab, and one line of the JSON that it printed before the kill
#   token           of a lease that began before its queue was moved
#   backup          with sled: a backup of the same state, without the large bodies
set -euo pipefail
quorate=$(realpath "$1")
engine=$2
output=$(realpath "$3")
earlier=$(realpath "$(dirname "$0")/../format-7/write.sh")
cd "$(mktemp -d)"
export QUORATE_ENDPOINT=127.0.0.1:17400
standby_endpoint=127.0.0.1:17410

q() { "$quorate" "$@" >/dev/null; }

await() { # TEXT ARGUMENT...
    until [[ $("$quorate" "${@:2}") == *"$1"* ]]; do sleep 0.1; done
}

serve() { # NAME FLAG...
    "$quorate" serve --name "$1" --data "$1" --log-engine "$engine" --log-keep-bytes 0 "${@:2}" 2>>"$1.log" &
}

serve_voter() {
    serve sample --zone north --client-port 17400 --peer-port 17401 --http-port 17480 --amqp-port 17472 --peers 127.0.0.1:17401
    voter=$!
}

pack() { # PROCESS DIRECTORY FILE
    kill -9 "$1"
    wait "$1" || true
    tar --owner=0 --group=0 --numeric-owner -C "$2" -czf "$output/$3" .
}

token_of_next() { # QUEUE
    "$quorate" lease "$1" --lease 12h --wait 30s --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["token"])'
}

fill_moves() {
    q queue declare moved --dedup-window 3653days
    q queue declare held
    q queue declare returned --placement parcels
    for number in 0 1 2 3; do
        q publish moved --body "moved $number" --dedup-id "moved-$number"
        q publish returned --body "returned $number" --group "group-$((number % 2))"
    done
    q publish moved --body 'moved late' --delay 30days
    q nack "$(token_of_next moved)" --delay 0s --reason 'before the move'
    q publish held --body held
    token_of_next held >"$output/token"
    q placement move moved held --to five
    q placement move returned --to root
    q publish moved --body 'moved 4'
}

# The target takes one letter, and two wait. The policy comes after the publishes, so the leader reads their routing keys.
fill_dead_letters() { # PLACEMENT
    q exchange declare "in-$1" --kind fanout --placement "$1"
    q exchange declare "out-$1" --kind topic --placement "$1"
    q queue declare "dying-$1" --placement "$1"
    q queue declare "letters-$1" --placement "$1" --max-length 1
    q bind "in-$1" "dying-$1"
    q bind "out-$1" "letters-$1" --key 'order.*'
    for number in 0 1 2; do
        q publish --exchange "in-$1" --routing-key "order.$number" --body "letter $number"
    done
    q policy set "$1" "^dying-$1\$" "dead-letter-exchange=out-$1" --apply-to queues
    for _ in 0 1 2; do
        q dead-letter "$(token_of_next "dying-$1")" --reason broken
    done
    await '"dead_letter_backlog":2' queue show "dying-$1" --json
}

# A message for each kind of delay, and dead letters that outlive their queue.
fill_delays_and_backlog() {
    q queue declare due
    q publish due --body 'after a delay' --delay 30days
    q publish due --body 'at a time of day' --deliver-at "$(date -u -d '+31 days' +%Y-%m-%dT%H:%M:%SZ)"
    q queue declare orphans --max-length 1
    q publish orphans --body 'orphan 0'
    q permission set tail --configure '.*' --write '.*' --read '.*'
    python3 - <<'PYTHON'
import pika

login = pika.PlainCredentials("tail", "password of tail")
connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", 17472, "version-4", login))
channel = connection.channel()
channel.confirm_delivery()

channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
channel.queue_bind("due", "later", "key")
channel.basic_publish("later", "key", b"by an exchange", pika.BasicProperties(headers={"x-delay": 32 * 24 * 3600 * 1000}))

channel.queue_declare("gone", durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "orphans"})
for body in b"orphan 1", b"orphan 2":
    channel.basic_publish("", "gone", body)
    channel.basic_reject(channel.basic_get("gone")[0].delivery_tag, requeue=False)
channel.queue_delete("gone")
connection.close()
PYTHON
}

mkdir earlier sample
"$earlier" "$quorate" "$engine" earlier
tar -xzf earlier/data.tar.gz -C sample

trap 'jobs -p | xargs -r kill -9' EXIT
serve_voter
serve standby --zone south --client-port 17410 --peer-port 17411 --http-port 17490
standby=$!
await Healthy cluster status
q cluster add 127.0.0.1:17411 --standby
q placement create five --partitions 1 --replicas 5
q vhost add version-4
export QUORATE_VHOST=version-4
fill_moves
fill_dead_letters root
fill_dead_letters five
fill_delays_and_backlog
await ' 0 B behind' cluster status
q cluster snapshot "$standby_endpoint"
q publish moved --body 'moved 5'
await ' 0 B behind' cluster status
pack "$standby" standby standby.tar.gz
q publish moved --body 'moved 6'
backlog=$("$quorate" queue list --json | grep -o 'amq\.backlog\.[^"]*')
unset QUORATE_VHOST

{
    cut -f1 earlier/answers.tsv | uniq
    for name in moved returned due {dying,letters}-{root,five} orphans "$backlog" amq.delayed.later; do
        printf '%s\n' "queue show $name --vhost version-4" "browse $name --body --vhost version-4"
    done
    printf '%s --vhost version-4\n' 'queue show held' 'exchange show later' 'policy list'
} | while read -r -a arguments; do
    "$quorate" "${arguments[@]}" --json | sed "s/^/${arguments[*]}\t/"
done >"$output/answers.tsv"
pack "$voter" sample data.tar.gz

# A backup takes a snapshot, so it comes last.
if [ "$engine" = sled ]; then
    serve_voter
    q queue delete sizes
    q cluster backup "$output/backup"
fi
