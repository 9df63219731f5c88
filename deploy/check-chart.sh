#!/usr/bin/env bash
# Lints and renders the Helm chart, and checks that the server accepts the rendered flags.
#
#   QUORATE=target/release/quorate deploy/check-chart.sh
#
# If there is no helm, micromamba installs it from conda-forge under target/.
set -euo pipefail
cd "$(dirname "$0")/.."

PATH=$PATH:$PWD/target/helm/bin
command -v helm >/dev/null ||
    micromamba create --yes --quiet --prefix "$PWD/target/helm" --channel conda-forge kubernetes-helm=4.2.0

fail() {
    printf 'FAILED: %s\n' "$*" >&2
    exit 1
}

renders() { # a part of the first pod's settings, options of helm
    local flags settings
    helm lint --strict --quiet deploy/helm "${@:2}"
    flags=$(helm template mq deploy/helm --namespace shop "${@:2}" |
        sed -nE 's/[$][(]POD_NAME[)]/mq-quorate-0/; s/^ *- "?(--[^"]*)"?$/\1/p')
    settings=$(xargs "${QUORATE:-quorate}" serve --print-config --bind 0.0.0.0 <<<"$flags")
    [[ $settings == *"$1"* ]] || fail "with '${*:2}' the settings lack $1: $settings"
}

renders '"mq-quorate-2.mq-quorate-nodes.shop.svc:7401"'
renders '"mq-quorate-4.mq-quorate-nodes.shop.svc:7401"' --set replicaCount=5,antiAffinityKey=,networkPolicy.enabled=false
renders 'tls-key = "/tls/tls.key"' --set tls.existingSecret=certificates,persistence.storageClass=ssd,service.ports.redis=6379
renders 'memory-max = "2GiB"' --set-json 'settings={"memory-max": 2147483648, "web-host": ["a.example", "b.example"]}'

for wrong in replicaCount=0 settings.amqp-port=1 service.ports.peer=7401; do
    [[ $(helm template mq deploy/helm --set "$wrong" 2>&1 || true) == *schema* ]] || fail "$wrong is accepted"
done
echo "the chart passed"
