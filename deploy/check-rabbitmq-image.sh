#!/usr/bin/env bash
# Builds the image target `rabbitmq` from deploy/prebuilt/quorate (see Dockerfile), and uses it as tests and compose
# files use RabbitMQ's image. Needs curl and Python. Removes all that it made.
#
#   check-rabbitmq-image.sh [--ports-only]     with the option, only that the default ports refuse a stranger
set -euo pipefail
cd "$(dirname "$0")/.."

name=quorate-rabbitmq-check-$$
files=$(mktemp -d)

remove_container() { docker rm --force --volumes $name >/dev/null 2>&1 || true; }

clean_up() {
    # shellcheck disable=SC2181 # the script's status
    [ $? -eq 0 ] || docker logs --tail 40 $name || true
    remove_container
    docker rm --force --volumes $name-caller >/dev/null 2>&1 || true
    docker network rm $name >/dev/null || true
    rm -rf "$files"
    docker volume rm --force $name >/dev/null
    docker image rm $name >/dev/null
}
trap clean_up EXIT

fail() {
    printf 'FAILED: %s\n' "$*" >&2
    exit 1
}

command=(rabbitmq-server)

start() { # options of docker run
    remove_container
    docker run --detach --name $name --network $name --publish 127.0.0.1::5672 --publish 127.0.0.1::15672 \
        "$@" $name "${command[@]}" >/dev/null
}

wait_for() { # text, command that prints it
    local deadline=$((SECONDS + 60))
    until [[ $("${@:2}" 2>&1 || true) == *"$1"* ]]; do
        [ $SECONDS -lt $deadline ] || fail "no '$1' from ${*:2}"
        sleep 0.1
    done
}

# It repeats a request only until there is a response, so it sees the node's first one.
answers() { # status, path, options of curl
    local status
    status=$(curl --silent --noproxy '*' --max-time 60 --retry 30 --retry-delay 1 --retry-all-errors --output /dev/null \
        --write-out '%{http_code}' "${@:3}" "http://$(docker port $name 15672)$2")
    [ "$status" = "$1" ] || fail "${*:2} got $status, not $1"
}

refuses_strangers() { # login of an administrator
    .ci/stranger.py $name $name $name-caller --login "$1"
}

carries_messages() { # login, vhost
    deploy/prebuilt/quorate bench --amqp "amqp://$1@$(docker port $name 5672)/$2" --count 100 --json >/dev/null
}

docker build --quiet --file deploy/Dockerfile --target rabbitmq --tag $name \
    --build-arg QUORATE_BUILD=prebuilt --build-arg BUILD_IMAGE=debian:bookworm-slim .
docker network create $name >/dev/null
docker run --detach --name $name-caller --network $name --no-healthcheck $name sleep infinity >/dev/null

echo "without variables"
start
wait_for 'Server startup complete' docker logs $name
refuses_strangers guest:guest
[ "${1:-}" != --ports-only ] || exit 0
carries_messages guest:guest %2F
answers 200 /
answers 200 /api/overview --user guest:guest --header 'Host: rabbitmq.shop.svc:15672'
# A page that has pointed its own name at the node knows guest's password.
browser=(--user guest:guest --user-agent Mozilla/5.0 --header 'Sec-Fetch-Site: same-origin')
answers 403 /api/overview "${browser[@]}" --header 'Host: foreign.example:15672'
answers 200 /api/overview "${browser[@]}"
docker exec $name sh -c 'rabbitmq-diagnostics -q ping && rabbitmqctl await_startup --timeout 5'
! docker exec $name rabbitmqctl join_cluster rabbit@a 2>/dev/null || fail "an unsupported command succeeds"
! docker run --rm $name rabbitmq-diagnostics ping 2>/dev/null || fail "ping succeeds without a node"
[ "$(docker exec $name stat --format %U /proc/1)" = rabbitmq ] || fail "the server runs as root"
wait_for '"healthy"' docker inspect --format '{{json .State.Health.Status}}' $name

echo "with a user, a password and a vhost"
start --volume $name:/var/lib/rabbitmq --hostname my_rabbit \
    --env RABBITMQ_DEFAULT_USER=shop --env RABBITMQ_DEFAULT_PASS=first --env RABBITMQ_DEFAULT_VHOST=eu
answers 401 /api/overview
answers 401 /api/overview --user guest:guest
refuses_strangers shop:first
carries_messages shop:first eu
answers 201 /api/queues/eu/kept --user shop:first --request PUT --json '{"durable": true}'
docker exec $name rabbitmq-diagnostics check_local_alarms
docker stop $name >/dev/null
[ "$(docker wait $name)" = 0 ] || fail "the node does not stop cleanly"

echo "a new container on that volume"
start --volume $name:/var/lib/rabbitmq --env RABBITMQ_DEFAULT_USER=shop --env RABBITMQ_DEFAULT_PASS=second
answers 401 /api/overview --user shop:second
answers 200 /api/queues/eu/kept --user shop:first
! docker exec $name quorate auth disable --user shop --password first 2>/dev/null || fail "logins can be turned off"
docker restart $name >/dev/null
answers 401 /api/overview
answers 200 /api/overview --user shop:first

echo "mounted files, and a volume that only RabbitMQ's user can read"
remove_container
docker run --rm --volume $name:/var/lib/rabbitmq --workdir /var/lib/rabbitmq $name \
    sh -c 'rm -r mnesia/quorate && mkdir -p mnesia/rabbit@old/msg_stores && chown -R 999:999 . && chmod -R 0700 .'
mkdir "$files/conf.d"
printf 'listeners.tcp.default = 5672\nchannel_max = 1000\n' >"$files/rabbitmq.conf"
echo 'load_definitions = /etc/rabbitmq/shop.json' >"$files/conf.d/20-shop.conf"
echo '{"users": [{"name": "shop", "password": "third", "tags": "administrator"}],
       "permissions": [{"user": "shop", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
       "queues": [{"name": "orders", "vhost": "/", "durable": true}]}' >"$files/shop.json"
chmod -R a+rX "$files"
start --volume $name:/var/lib/rabbitmq --volume "$files:/etc/rabbitmq:ro"
answers 200 /api/queues/%2F/orders --user shop:third
answers 401 /api/overview
answers 401 /api/overview --user guest:guest
wait_for 'channel_max (/etc/rabbitmq/rabbitmq.conf:2) is ignored' docker logs $name
wait_for 'mnesia/rabbit@old has RabbitMQ' docker logs $name
docker exec $name rabbitmq-diagnostics check_local_alarms

echo "an init script"
command=(sh -ec '
    rabbitmq-plugins enable --offline rabbitmq_management
    rabbitmq-server -detached
    rabbitmqctl add_user shop fourth
    rabbitmqctl set_user_tags shop administrator
    rabbitmqctl add_vhost eu
    rabbitmqctl -p eu set_permissions shop ".*" ".*" ".*"
    rabbitmqadmin -V eu declare queue name=orders
    rabbitmqctl stop
    echo "the script is done"
    exec docker-entrypoint.sh rabbitmq-server')
start
wait_for 'the script is done' docker logs $name
answers 200 /api/queues/eu/orders --user shop:fourth
echo "the image passed"
