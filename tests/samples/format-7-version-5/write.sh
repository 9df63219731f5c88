#!/usr/bin/env bash
# How the samples in this folder were written: write.sh QUORATE ENGINE OUTPUT_FOLDER
#
# QUORATE is the binary of release 0.5.0, and ENGINE is sled (directory format 7) or segments (format 5). Both hold
# machine version 5, and only what that version adds. It needs openssl. The samples are never written again.
#
#   data.tar.gz        a cluster of one after SIGKILL. The vhost `snapshot` is in its snapshots, and `tail` in its logs
#   superseded.tar.gz  the same node before a recovery, with a message that it has confirmed after the fork
#   answers.tsv        arguments of a command, a tab, and one line of the JSON that it printed before the kill
#   *.jwt              tokens of the two issuers, valid until the year 3000. The private keys are discarded
#   backup.tar.gz      with sled: a backup of the same state
set -euo pipefail
quorate=$(realpath "$1")
engine=$2
output=$(realpath "$3")
cd "$(mktemp -d)"
export QUORATE_ENDPOINT=127.0.0.1:17400

q() { "$quorate" "$@" >/dev/null; }

serve() { # DIRECTORY FLAG...
    local flags=("${@:2}")
    [[ ${flags[*]} == *--standalone* ]] || flags+=(--peers 127.0.0.1:17401)
    "$quorate" serve --name sample --data "$1" --client-port 17400 --peer-port 17401 --http-port 17480 \
        --log-engine "$engine" --log-keep-bytes 0 "${flags[@]}" 2>>log &
    node=$!
    until q queue list 2>/dev/null; do sleep 0.1; done
}

crash() {
    kill -9 "$node"
    wait "$node" || true
}

pack() { tar --owner=0 --group=0 --numeric-owner -C "$1" -czf "$output/$2" .; }

ask() { echo "$* --vhost $QUORATE_VHOST" >>questions; }

# The large message ends a run, so the 32 messages before it become a block. The last message stays loose.
append() { # QUEUE LARGE_BYTES
    local prefix="$QUORATE_VHOST $1"
    printf '%s\n' "$prefix eu "{0..15} | q publish "$1" --lines --header x-stream-filter-value=eu
    middle=$(date -u +%FT%T.%3NZ)
    printf '%s\n' "$prefix us "{0..14} | q publish "$1" --lines --header x-stream-filter-value=us
    q publish "$1" "$prefix plain" --header trace=a1
    head -c "$2" /dev/zero | tr '\0' 5 | q publish "$1"
    q publish "$1" "$prefix loose" --header x-stream-filter-value=us
}

# A block is the second copy of a body on the disk.
await_block() { # QUEUE
    until (($(grep -rao "$QUORATE_VHOST $1 plain" data | wc -l) > 1)); do sleep 0.1; done
}

fill_stream() { # STREAM LARGE_BYTES FLAG...
    q queue declare "$1" --type stream "${@:3}"
    append "$1" "$2"
    await_block "$1"
    ask read "$1" --from "$middle" --count 1
    ask read "$1" --filter none --match-unfiltered --count 1
    ask read "$1" --from last
}

fill_streams() { # LARGE_BYTES in the placement
    fill_stream events 270000 --max-age 3653days --max-bytes 1GiB
    q queue trim events --before "$(($(first_offset events) + 3))"
    fill_stream placed "$1" --placement one
    fill_stream moved 270000
    q placement move moved --to one

    q queue declare limited --type stream --max-bytes 100
    printf '%060d\n' 0 1 2 3 | q publish limited --lines
    q queue declare aging --type stream --max-age 12h
    q publish aging old

    q queue declare letters --type stream
    q queue declare failing --type classic --dead-letter letters
    q publish failing letter
    q dead-letter "$("$quorate" lease failing --json | field token)" --reason broken

    for name in events placed moved limited letters failing; do ask queue show "$name"; done
    for name in limited letters; do ask read "$name"; done
    ask read events --count 2
}

field() { sed -n "1s/.*\"$1\":\"\{0,1\}\([^\",}]*\).*/\1/p"; }

first_offset() { "$quorate" read "$1" --count 1 --json | field offset; }

fill_history() {
    q policy set history '^jobs$' --keep-acked 3653days --keep-bytes 1GiB
    q queue declare jobs
    append jobs 270000
    q consume jobs --count 34 --prefetch 1
    await_block jobs
    q queue declare again --keep-acked 3653days --keep-bytes 1MiB
    q replay jobs --to again --header trace=a1
    ask queue show jobs
    ask queue show again
    ask browse jobs --state acked --header trace=a1 --body
    ask browse again --body
}

base64url() { basenc --base64url --wrap 0 | tr -d =; }

sign() { # FILE CLAIMS
    local header claims
    header=$(printf '{"alg":"EdDSA","kid":"%s"}' "$QUORATE_VHOST" | base64url)
    claims=$(printf '{"aud":"mq","exp":32503680000,%s}' "$2" | base64url)
    printf %s "$header.$claims" >signed
    echo "$header.$claims.$(openssl pkeyutl -sign -rawin -inkey private.pem -in signed | base64url)" >"$output/$1"
}

# One token may read `events` by an alias. The other is mapped to a user who may read `placed`.
fill_issuer() {
    local name=$QUORATE_VHOST
    openssl genpkey -algorithm ed25519 -out private.pem
    openssl pkey -in private.pem -pubout -out public.pem
    q issuer add "$name" --key "$name=public.pem" --audience mq --algorithm EdDSA --scope-prefix api:// \
        --scope-claim realm.roles --scope-alias "readers=api://read:$name/events" --name-claim login
    q user add "$name" --no-password
    q permission set "$name" --read '^placed$'
    q issuer map "$name" --claim sub=pod --as "$name"
    sign "$name-alias.jwt" '"sub":"1","login":"ann","realm":{"roles":["readers"]}'
    sign "$name-mapped.jwt" '"sub":"pod"'
    rm private.pem
}

fill() { # VHOST LARGE_BYTES
    local -x QUORATE_VHOST=$1
    q vhost add "$1"
    fill_streams "$2"
    fill_history
    fill_issuer
}

trap 'jobs -p | xargs -r kill -9' EXIT
# This flag sets the rule that logins are required once `guest` changes.
serve data --standalone --rabbitmq-defaults
q queue declare salvaged
q publish salvaged 'before the fork'
crash

# Only a cluster of several members can be recovered. Later streams begin at the offset that the recovery has skipped to.
serve data
"$quorate" serve --name lost --data lost --client-port 17410 --peer-port 17411 --http-port 17490 2>>log &
until q cluster add 127.0.0.1:17411 --standby; do sleep 0.1; done
kill -9 $!
crash
cp -a data superseded
serve superseded
q publish salvaged 'after the fork'
crash
pack superseded superseded.tar.gz

serve data --force-new-cluster
q placement create one --partitions 1
# A shard seals a volume at 4 MiB.
fill snapshot 4200000
q cluster snapshot
fill tail 270000

printf '%s\n' 'issuer list' 'auth status' 'browse salvaged --body' | cat - questions | while read -r -a arguments; do
    "$quorate" "${arguments[@]}" --json | sed "s/^/${arguments[*]}\t/"
done >"$output/answers.tsv"
crash
pack data data.tar.gz

# A backup takes a snapshot, so it comes last.
if [ "$engine" = sled ]; then
    serve data
    mkdir backup
    q cluster backup backup/backup
    pack backup backup.tar.gz
fi
