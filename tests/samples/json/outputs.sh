#!/usr/bin/env bash
# Prints each JSON output that the OpenAPI document does not describe: outputs.sh QUORATE WEB_PORT SPARE_PEER_ADDRESS
#
# tests/tests/protocols/released_json runs it in an empty folder. QUORATE_ENDPOINT names a cluster of one, whose placement
# `parcels` has lost its shard, and whose queue `held` has an AMQP consumer. A spare node waits to be added.
# QUORATE_FROM names a management API with one queue, AMQP_ADDRESS an AMQP port, and NODE_DIR the node's directory.
#
# A JSON string names the outputs after it, and those of one name are merged. Add calls, but keep the names and the
# state: a later run must show every recorded field. Wait for each list or object that can be empty at first.
set -euo pipefail
quorate=$1 web_port=$2 spare=$3
trap 'echo "line $LINENO failed" >&2' ERR

q() { "$quorate" "$@" --json --timeout 60s; }

show() { printf '"%s"\n%s\n' "$1" "$output"; }

# COMMAND is one argument, which also names the sample.
sample() { # COMMAND ARGUMENT...
    read -r -a words <<<"$1"
    output=$(q "${words[@]}" "${@:2}") || return
    show "$1"
}

# With standard error, and any exit code.
failure() { # COMMAND ARGUMENT...
    read -r -a words <<<"$1"
    output=$(q "${words[@]}" "${@:2}" 2>&1) || true
    show "$1 (failure)"
}

# The last text or number of that name in the first line of the last output.
field() { sed -n "1s/.*\"$1\":\"\{0,1\}\([^\",}]*\).*/\1/p" <<<"$output"; }

# Repeats a call until its output has the text.
await() { # TEXT CALL...
    local end=$((SECONDS + 60))
    until "${@:2}" >awaited && grep -qF "$1" awaited; do
        ((SECONDS < end)) || { echo "no $1 from ${*:2}" >&2 && return 1; }
        sleep 0.1
    done
    cat awaited
}

request() { # METHOD PATH [BODY]
    local body=${3:-}
    exec 3<>"/dev/tcp/127.0.0.1/$web_port"
    printf '%s %s HTTP/1.0\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s' "$1" "$2" "${#body}" "$body" >&3
}

next_event() { while read -r -t 60 name output <&3 && [ "$name" != data: ]; do :; done; }

http() { # METHOD PATH [BODY]
    request "$@"
    output=$(sed '1,/^\r$/d' <&3)
    show "$1 $2"
}

lease() { sample lease "$1" --wait 30s --lease 1h && token=$(field token); }

# Placements
await '"repair":"' failure 'cluster status'
await '"shard":1' sample 'cluster recover' --dry-run
sample 'cluster recover' --yes
await '"state":"ok"' sample 'placement create' parcels
sample 'placement default' parcels
sample 'placement list'
sample 'placement show' parcels
sample 'placement default' root
sample 'queue declare' parcels --placement parcels
sample 'exchange declare' depot --kind fanout --placement parcels
sample 'cluster rebalance'

# Access
sample 'vhost add' shop
sample 'vhost list'
sample 'user add' ann --new-password first
sample 'user set-password' ann --new-password second
sample 'user set-role' ann admin
sample 'user list'
sample 'permission set' ann --configure '.*' --write '.*' --read '.*'
sample 'permission list'
sample 'permission set-topic' ann events --write '^eu' --read '.*'
sample 'permission list-topics'
sample 'token create' ann ci --ttl 1day
api_token=$(field token)
sample 'token list'
# The token expires in the year 3000, and its private key was discarded.
cat >issuer.pem <<'END'
-----BEGIN PUBLIC KEY-----
MCowBQYDK2VwAyEA0o8p8C9Dw7xmRiho/wjS6JpBlOoAHoQcR2qrULh0MMI=
-----END PUBLIC KEY-----
END
printf '%s.%s.%s' eyJhbGciOiJFZERTQSJ9 \
    eyJhdWQiOiJtcSIsInN1YiI6InBvZCIsInNjb3BlIjoib3BlbmlkIG1xLnJlYWQ6Ki8qIG1xLnRhZzptb25pdG9yaW5nIiwiZXhwIjozMjUwMzY4MDAwMH0 \
    jGmglWa-vUf9cZmeZHy_hbneBarX29FYNKwkwcjFZPa45y2fMlsMlgAvXETokOJ1N8sdvO14gO9u2W4d_2q_CQ >jwt
sample 'issuer add' ci --key main=issuer.pem --audience mq
sample 'issuer explain' jwt
sample 'issuer map' ci --claim sub=pod --as ann
sample 'issuer explain' jwt
sample 'issuer list'
sample 'issuer unmap' ci --claim sub=pod
sample 'issuer remove' ci
sample 'quota set' vhost shop --connections 100 --channels 100 --queues 100 --bytes 1GiB
sample 'quota set' user ann --connections 100
sample 'quota list'

# Queues, exchanges and policies
sample 'policy set' jobs '^(jobs|events)$' --dedup-window 1h
sample 'policy set' cap '^jobs$' max-length=1000 --operator
sample 'policy set' ttl '^cache' message-ttl=1000
sample 'policy list'
sample 'queue declare' failed
sample 'queue declare' full --max-length 1
sample 'queue declare' jobs --dead-letter failed --group-weight gold=2 --idle-ttl 1day --max-priority 9 --max-ready-bytes 1GiB \
    --rate-limit 1000/s --group-rate-limit 1000/s --max-leased 100
sample 'queue update' jobs --max-ready 5000
sample 'exchange declare' events --kind topic
sample 'exchange declare' tags --kind headers
sample 'exchange update' tags --alternate events
sample bind events jobs --key 'eu.*'
sample bind tags --to-exchange events --header region=eu --present vat
sample 'exchange route' events eu.paid
sample 'exchange list'
for name in events tags depot; do sample 'exchange show' "$name"; done

# Publishes and settlements
sample publish jobs --body first --group gold --dedup-id first --header trace=a1 --ttl 1day
sample publish jobs --body first --dedup-id first
q queue declare latest --dedup-mode replace >/dev/null
for body in old new; do sample publish latest --body "$body" --dedup-id latest; done
sample trace --dedup-id latest
q queue delete latest >/dev/null
sample publish --exchange events --routing-key lost --allow-unroutable --body lost --dedup-id lost
printf '\xff' | sample publish full
sample 'publish --count' 3 jobs --size 1
failure 'publish --count' 2 full --size 1
failure publish full --body refused
lease jobs
sample extend "$token" --by 1h
sample release "$token"
lease jobs
sample nack "$token" --reason 'try again' --delay 0s
lease jobs
sample ack "$token"
failure ack "$token"
lease jobs
sample transact --ack "$token" --publish jobs=next
sample consume jobs --count 3
lease full
sample browse full --body
sample dead-letter "$token" --reason broken
sample browse full --state dead
sample publish full --body fills

# A dead letter with every AMQP property
properties='{"app_id":"shop","cluster_id":"c","content_encoding":"utf-8","content_type":"text/plain","correlation_id":"c-1",
    "delivery_mode":2,"expiration":"86400000","headers":{"trace":"a2"},"message_id":"m-1","priority":1,"reply_to":"replies",
    "timestamp":1700000000,"type":"order"}'
sample 'cron add' yearly --exchange events --routing-key eu.paid --every 365days --body letter --group gold --dedup-id letter \
    --properties "$properties"
sample 'cron run' yearly
lease jobs
sample dead-letter "$token" --reason 'no account'
sample browse failed --body
letter=$(field copy_id | cut -d@ -f1)
sample 'message get' failed "$letter"
sample 'browse --by-error' failed
lease failed
sample release "$token"
failure redrive failed --to full
sample redrive failed
redrive=$(field redrive)
sample browse jobs
sample 'redrive undo' jobs "$redrive"
sample 'message move' failed "$letter" --to jobs
failure consume jobs --count 1 --exec false
await deleted sample 'message delete' jobs "$letter"
failure 'message delete' jobs "$letter"

# Delayed and recurring messages
sample publish jobs --body later --delay 1h --dedup-id later
sample 'delayed list' jobs
sample 'message reschedule' jobs --dedup-id later --delay 2h
sample 'queue explain' jobs
sample 'message run-now' jobs --dedup-id later
sample publish jobs --body never --delay 1h --dedup-id never
sample 'message cancel' jobs --dedup-id never
sample 'cron add' leap --queue full --at '0 9 29 2 *' --zone Asia/Tokyo --body leap
sample 'cron add' refused --queue full --every 100ms --body refused
await '"last_refused":{' sample 'cron show' refused
sample 'cron pause' refused
sample 'cron pause' leap
sample 'cron resume' leap
sample 'cron list'
for name in leap yearly; do sample 'cron show' "$name"; done
for id in first lost letter later; do sample trace --dedup-id "$id"; done

# A stream and a history
q queue declare feed --type stream >/dev/null
q queue declare kept --keep-acked 1h --keep-bytes 1MiB >/dev/null
q publish feed --count 3 >/dev/null
sample 'queue trim' feed --before 1
sample read feed --from 0
sample 'reader reset' feed billing --to first
sample 'reader list' feed
sample 'reader delete' feed billing
request GET '/api/v1/queues/feed/read?from=0'
for event in start gap message; do next_event && show "stream event $event"; done
http GET /api/queues/%2F/feed
sample replay feed --to kept --newer-than 1h --max 1
q consume kept --count 1 >/dev/null
sample browse kept --state acked --body
sample trace "$(field message_id)"
for name in feed kept; do sample 'queue show' "$name" && q queue delete "$name" >/dev/null; done

# Monitoring
sample 'queue pause' jobs
sample 'queue list'
for name in jobs held parcels; do sample 'queue show' "$name"; done
sample 'queue resume' jobs
sample 'queue consumers' held
connection=$(field id)
sample connections --details
await '"at_ms"' sample 'queue history' held
await '"at_ms"' sample 'cluster history'
await '"at_ms"' sample 'cluster events'
await '"repair"' sample 'cluster status'
sample 'cluster snapshot'
sample 'cluster backup' backup
sample 'definitions export' definitions.json
sample migrate --dry-run --from-amqp "$AMQP_ADDRESS"
# One publish at a time, so that deliveries arrive before the last confirm ends the phase.
output=$("$quorate" bench --endpoint "$QUORATE_ENDPOINT" --count 200 --publishers 1 --window 1 --json)
show bench

# RabbitMQ's management API, and the items of a definitions file
http PUT /api/global-parameters/team '{"value":"shop"}' >/dev/null
for path in overview nodes feature-flags vhosts queues queues/%2F/held 'queues?page=1' exchanges bindings policies operator-policies \
    whoami users permissions topic-permissions vhost-limits user-limits parameters global-parameters cluster-name connections \
    channels consumers health/checks/alarms aliveness-test/%2F definitions v1/definitions exchanges/%2F/missing; do
    http GET "/api/$path"
done
http POST /api/exchanges/%2F/events/publish '{"routing_key":"eu.paid","properties":{},"payload":"a","payload_encoding":"string"}'
http POST /api/queues/%2F/jobs/get '{"count":1,"ackmode":"ack_requeue_true","encoding":"auto"}'

# Server-sent events: a delivery, and the problem that ends the stream
request GET /api/v1/queues/jobs/events
next_event
show 'event delivery'
sample 'queue delete' jobs
next_event
show 'event problem'

# Removals
sample 'connections close' "$connection"
sample 'definitions import' definitions.json
# The file has users, so logins are required now, and anonymous connections end.
"$quorate" auth disable --api-token "$api_token" >/dev/null
sample 'queue purge' full
sample unbind tags --to-exchange events --header region=eu --present vat
sample 'cron delete' leap
sample 'policy clear' jobs
sample 'queue delete' parcels
sample 'exchange delete' depot
sample 'placement delete' parcels
sample 'quota clear' user ann
sample 'vhost delete' shop
sample 'permission clear-topic' ann events
sample 'permission clear' ann
sample 'auth status'
sample 'auth enable' --api-token "$api_token"
sample 'auth disable' --api-token "$api_token"
sample 'token revoke' ann ci
sample 'user delete' ann

# Members
sample salvage "$NODE_DIR" --dry-run
sample 'cluster add' "$spare"
sample 'cluster switch' node-0 node-1
# One of two nodes is not safe to stop, so the command fails after its output.
sample 'cluster safe-to-stop' node-0 || show 'cluster safe-to-stop'
await node_id sample 'cluster transfer-leader' node-1
sample 'cluster remove' node-0
