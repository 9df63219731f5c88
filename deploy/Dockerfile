# The default target is a node of a cluster. `--target rabbitmq` is a single node that replaces
# RabbitMQ's image in tests and compose files; see docs/rabbitmq-image.md.
#
# There are two ways to get the binary:
#
#   docker build -f deploy/Dockerfile -t quorate .
#       compiles it in the image (the default);
#
#   docker build -f deploy/Dockerfile -t quorate \
#       --build-arg QUORATE_BUILD=prebuilt --build-arg BUILD_IMAGE=debian:bookworm-slim .
#       takes deploy/prebuilt/quorate, a release binary built on Debian 12 or older.
#
# There is one build stage with a switch in it, not two stages: the classic
# builder of Docker 20.10 runs every earlier stage, needed or not, and would
# pull the Rust image to copy a finished binary.
ARG BUILD_IMAGE=rust:1-slim-bookworm
ARG RUNTIME_IMAGE=debian:bookworm-slim

FROM ${BUILD_IMAGE} AS build
ARG QUORATE_BUILD=source
# Shown by `quorate --version`: .git is not in the build's context.
ARG QUORATE_COMMIT=unknown
# Labels leftover images of this stage, for: docker image prune --filter label=quorate.stage=build
LABEL quorate.stage=build
WORKDIR /src
COPY . .
RUN set -eu; \
    case "$QUORATE_BUILD" in \
        source) \
            cargo build --profile dist --locked -p quorate-server; \
            cp target/dist/quorate /quorate; \
            rm -rf target ;; \
        prebuilt) \
            if [ ! -f deploy/prebuilt/quorate ]; then \
                echo "QUORATE_BUILD=prebuilt needs the binary at deploy/prebuilt/quorate:" >&2; \
                echo "  install -D target/release/quorate deploy/prebuilt/quorate" >&2; \
                exit 1; \
            fi; \
            cp deploy/prebuilt/quorate /quorate ;; \
        *) echo "QUORATE_BUILD is 'source' or 'prebuilt', not '$QUORATE_BUILD'" >&2; exit 1 ;; \
    esac; \
    chmod 0755 /quorate
# The default target also builds from a context that has only the binary.
RUN mkdir -p deploy/rabbitmq && chmod -R 0755 deploy/rabbitmq

FROM ${RUNTIME_IMAGE} AS runtime
# A fixed id, so that a volume keeps its owner from one image to the next.
RUN groupadd --system --gid 10001 quorate \
 && useradd --system --uid 10001 --gid quorate --no-create-home --home-dir /var/lib/quorate quorate \
 && install -d -o quorate -g quorate -m 0700 /var/lib/quorate
COPY --from=build /quorate /usr/local/bin/quorate

FROM runtime AS rabbitmq
# The classic builder leaves this stage over too, when it builds the default target.
LABEL quorate.stage=build
COPY --from=build /src/deploy/rabbitmq/ /usr/local/bin/
# The user has the id that it has in RabbitMQ's image. The directories are writable by all, as they are there, so that the
# container can run as any user.
RUN ln -s rabbitmq-diagnostics /usr/local/bin/rabbitmqctl \
 && ln -s rabbitmqadmin /usr/local/bin/rabbitmq-plugins \
 && groupadd --system --non-unique --gid 999 rabbitmq \
 && useradd --system --non-unique --uid 999 --gid rabbitmq --no-create-home --home-dir /var/lib/rabbitmq rabbitmq \
 && install -d -o rabbitmq -g rabbitmq -m 1777 /var/lib/rabbitmq /var/lib/rabbitmq/mnesia /var/log/rabbitmq \
    /etc/rabbitmq /etc/rabbitmq/conf.d \
 && echo 'loopback_users = none' >/etc/rabbitmq/conf.d/10-defaults.conf
VOLUME /var/lib/rabbitmq
EXPOSE 5671 5672 15671 15672 15692
# The data is below both directories that compose files mount. No address depends on the container's host name.
ENV QUORATE_BIND=0.0.0.0 QUORATE_DATA=/var/lib/rabbitmq/mnesia/quorate QUORATE_AMQP_PORT=5672 QUORATE_WEB_PORT=15672 \
    QUORATE_STANDALONE=true QUORATE_RABBITMQ_DEFAULTS=true QUORATE_ADVERTISE_HOST=127.0.0.1
HEALTHCHECK --interval=2s --timeout=4s --start-period=30s --retries=5 CMD ["rabbitmq-diagnostics", "ping"]
CMD ["rabbitmq-server"]

# The last stage is the default target.
FROM runtime AS node
USER quorate
WORKDIR /var/lib/quorate
VOLUME /var/lib/quorate
# 7400 clients (gRPC), 7401 other nodes (gRPC; never publish it), 7480 health and metrics (HTTP), 5672 AMQP,
# 7407 HTTP API, 7402 line protocol, 6379 Redis, 7405 and 7406 ZeroMQ
EXPOSE 5672 6379 7400 7401 7402 7405 7406 7407 7480
# The server listens on loopback by default, which is unreachable from outside a container. With this address, a node needs
# the cluster's secret or --standalone, and its clients need a login: see docs/install.md.
ENV QUORATE_BIND=0.0.0.0 QUORATE_DATA=/var/lib/quorate QUORATE_AMQP_PORT=5672 QUORATE_WEB_PORT=7407 \
    QUORATE_LINE_PORT=7402 QUORATE_REDIS_PORT=6379 QUORATE_ZMQ_IN_PORT=7405 QUORATE_ZMQ_OUT_PORT=7406
# Healthy means that the node is in a cluster with a leader. Needs no curl: bash opens the connection.
HEALTHCHECK --interval=5s --timeout=4s --start-period=30s --retries=3 \
    CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/${QUORATE_HTTP_PORT:-7480} && printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3 && read -r _ code _ <&3 && [ \"$code\" = 200 ]"]
# The server hands over leadership, finishes in-flight requests, and exits 0.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/quorate"]
CMD ["serve"]
