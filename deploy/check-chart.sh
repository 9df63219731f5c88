#!/usr/bin/env bash
# Lints and renders the Helm chart, checks that the server accepts the rendered flags, and then runs the rendered command
# lines as local processes: tests/interop/project/test_chart.py. That needs root.
#
#   QUORATE=target/release/quorate deploy/check-chart.sh
#
# If there is no helm, micromamba installs it from conda-forge under target/.
set -euo pipefail
cd "$(dirname "$0")/.."

quorate=$(command -v "${QUORATE:-quorate}")
tests/interop/run --prepare --suite chart
PATH=$PATH:$PWD/target/helm/bin

fail() {
    printf 'FAILED: %s\n' "$*" >&2
    exit 1
}

renders() { # a part of the first pod's settings, options of helm
    local flags settings
    helm lint --strict --quiet deploy/helm "${@:2}"
    flags=$(helm template mq deploy/helm --namespace shop "${@:2}" |
        sed -nE '/^ *lifecycle:/,/^ *env:/d; s/[$][(]POD_NAME[)]/mq-quorate-0/; s/^ *- "?(--[^"]*)"?$/\1/p')
    settings=$(QUORATE_BIND=0.0.0.0 QUORATE_CLUSTER_SECRET=the-secret-of-a-node-that-never-starts xargs "$quorate" serve --print-config <<<"$flags")
    [[ $settings == *"$1"* ]] || fail "with '${*:2}' the settings lack $1: $settings"
}

renders '"mq-quorate-2.mq-quorate-nodes.shop.svc:7401"'
renders 'auto-join = true' --set replicaCount=5,antiAffinityKey=,networkPolicy.enabled=false
renders 'tls-key = "/tls/tls.key"' --set tls.existingSecret=certificates,persistence.storageClass=ssd,service.ports.redis=6379
renders 'memory-max = "2GiB"' --set-json 'settings={"memory-max": 2147483648, "web-host": ["a.example", "b.example"]}'
renders 'tls-client-ports-key = "/tls-client-ports/tls.key"' --set tls.existingSecret=certificates,tls.clientPortsSecret=public
renders 'bind = "::"' --set ipv6=true,open=true,serviceMonitor.enabled=true,serviceMonitor.labels.release=prometheus
renders '"fd00::/8"' --set 'proxyProtocol.from={10.0.0.0/24,fd00::/8}'
# As after `helm upgrade --reuse-values` from a chart that lacked them.
renders 'auto-join = true' --set clusterSecret=null,admin=null,proxyProtocol=null,serviceMonitor=null,extraEnv=null

refuses() { # a part of the error, values
    [[ $(helm template mq deploy/helm --set "$2" 2>&1 >/dev/null || true) == *"$1"* ]] || fail "$2 is accepted"
}

for wrong in replicaCount=0 replicas=5 settings.amqp-port=1 settings.thread=1 service.ports.peer=7401 tls.secret=a \
    persistence.sise=1Gi image.name=a 'proxyProtocol.from={proxy.example}' 'extraEnv[0].nmae=A' safeToStopWaitSeconds=0 \
    open=yes settings.open=true clusterSecret.name=a; do
    refuses schema "$wrong"
done
refuses tls.existingSecret tls.clientPortsSecret=public
refuses serviceMonitor.existingSecret serviceMonitor.enabled=true
refuses serviceMonitor.existingSecret open=true,admin.existingSecret=admin,serviceMonitor.enabled=true

# The schema lists every flag that the chart does not set itself.
own='name|data|bind|peers|auto-join|standalone|rabbitmq-defaults|require-login|advertise-host|print-config|help|initial-admin'
own+='|cluster-secret-file|open|tls-(cert|key|ca)|tls-client-ports-.*|proxy-protocol-from|.*-port'
for flag in $("$quorate" serve --help | sed -nE 's/^ {2,6}--([a-z-]+).*/\1/p' | grep -vxE "$own"); do
    grep -q "\"$flag\"" deploy/helm/values.schema.json || fail "values.schema.json lacks the setting $flag"
done

QUORATE_BIN=$(realpath "$quorate") tests/interop/run --suite chart
echo "the chart passed"
