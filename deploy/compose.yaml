# Three nodes on one machine, for trying things out and for tests:
#
#   docker compose up --build     in the repository's root (or docker-compose)
#   deploy/smoke.sh               kills the leader, counts
#   docker compose down           add -v to delete the data too
#
# `docker compose --profile monitoring up` adds Prometheus on 127.0.0.1:9090 and Grafana on 127.0.0.1:3000
# (docs/metrics.md). Give `down` the same option.
#
# `docker compose --profile standby up` adds dr-1, dr-2 and dr-3 on 127.0.0.1:7430, 7440 and 7450, with AMQP on 5675 to 5677.
# They wait to be added as a standby site (docs/sites.md).
#
# With `-f deploy/compose.yaml` it is the same project, `deploy`, with the same volumes.
#
# Clients need no login, so publish no port beyond 127.0.0.1. compose.secure.yaml has logins and TLS. For production put each
# node on a machine of its own (docs/first-cluster.md): three nodes on one disk survive the crash of a node, not that of the disk.
#
# Nodes speak to each other on the peer port, by service name. That port is not published, and admits only nodes with the
# cluster's secret, which the service `secret` writes once. Any one node is enough as a client's endpoint:
#
#   on the host                        127.0.0.1:7400, 127.0.0.1:7410, 127.0.0.1:7420
#   on the network `deploy_cluster`    quorate-1:7400, quorate-2:7400, quorate-3:7400
#
# AMQP is on 5672, 5673 and 5674 of the host, and on 5672 of each service. The other protocols are on the host
# where `quorate dev` has them, and on their usual ports of each service.
#
# The first node's dashboard and management API are also on 15672 of the host. If that port is taken, set
# QUORATE_MANAGEMENT_PORT to another, or to 0 for any. A range of ports does not work: Docker takes the next one at every start.

x-image: &image
  image: ${QUORATE_IMAGE:-quorate:local}
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    args:
      # Compiled in the image, unless the environment says otherwise; see Dockerfile.
      QUORATE_BUILD: ${QUORATE_BUILD:-source}
      QUORATE_COMMIT: ${QUORATE_COMMIT:-unknown}
      BUILD_IMAGE: ${QUORATE_BUILD_IMAGE:-rust:1-slim-bookworm}

x-node: &node
  <<: *image
  depends_on:
    secret: { condition: service_completed_successfully }
  environment: &environment
    QUORATE_CLUSTER_SECRET_FILE: /secret/cluster.secret
    # Admits clients without a login: those of this machine, and the containers on the network `cluster`.
    QUORATE_OPEN: "true"
    # The first members, the same list on each. A node with data looks there for members that have moved.
    QUORATE_PEERS: quorate-1:7401,quorate-2:7401,quorate-3:7401
    # Taken from the environment, if it is set there.
    QUORATE_THREADS:
    # A node whose volume was deleted takes its place again.
    QUORATE_AUTO_JOIN: "true"
    # Nodes advertise their ports on the host. A client that dials a service name is redirected to service names.
    QUORATE_CLIENT_ALIAS: 127.0.0.1:7400=quorate-1:7400,127.0.0.1:7410=quorate-2:7400,127.0.0.1:7420=quorate-3:7400,127.0.0.1:7430=dr-1:7400,127.0.0.1:7440=dr-2:7400,127.0.0.1:7450=dr-3:7400
    # An open dashboard switches to another of these when its node fails.
    QUORATE_WEB_NODES: http://localhost:7407,http://localhost:7417,http://localhost:7427,http://127.0.0.1:7407,http://127.0.0.1:7417,http://127.0.0.1:7427
    QUORATE_WEB_ORIGIN: http://localhost:${QUORATE_MANAGEMENT_PORT:-15672},http://127.0.0.1:${QUORATE_MANAGEMENT_PORT:-15672}
  restart: unless-stopped
  # Longer than the server's own deadline for leaving in order (20 s).
  stop_grace_period: 30s
  networks: [cluster]
  logging: &logging
    driver: json-file
    options: { max-size: 10m, max-file: "3" }

x-standby: &standby
  <<: *node
  profiles: [standby]
  environment:
    <<: *environment
    # It would join as a voter.
    QUORATE_AUTO_JOIN: "false"
  # The image's check asks whether the node serves clients, which a standby does not.
  healthcheck: { disable: true }

x-monitoring: &monitoring
  profiles: [monitoring]
  restart: unless-stopped
  networks: [cluster]
  logging: *logging

services:
  secret:
    <<: *image
    # It keeps an existing file. A volume that is first mounted here belongs to the image's user.
    command: secret new /var/lib/quorate/cluster.secret
    volumes: ["secret:/var/lib/quorate"]
    network_mode: none
    healthcheck: { disable: true }

  quorate-1:
    <<: *node
    command: serve --name quorate-1 --advertise-peer quorate-1:7401 --advertise-client 127.0.0.1:7400
    volumes: ["quorate-1:/var/lib/quorate", "secret:/secret:ro"]
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7480:7480", "127.0.0.1:5672:5672",
      "127.0.0.1:7402:7402", "127.0.0.1:7404:6379", "127.0.0.1:7405-7407:7405-7407",
      "127.0.0.1:${QUORATE_MANAGEMENT_PORT:-15672}:7407"]
  quorate-2:
    <<: *node
    command: serve --name quorate-2 --advertise-peer quorate-2:7401 --advertise-client 127.0.0.1:7410
    volumes: ["quorate-2:/var/lib/quorate", "secret:/secret:ro"]
    ports: ["127.0.0.1:7410:7400", "127.0.0.1:7490:7480", "127.0.0.1:5673:5672",
      "127.0.0.1:7412:7402", "127.0.0.1:7414:6379", "127.0.0.1:7415-7417:7405-7407"]
  quorate-3:
    <<: *node
    command: serve --name quorate-3 --advertise-peer quorate-3:7401 --advertise-client 127.0.0.1:7420
    volumes: ["quorate-3:/var/lib/quorate", "secret:/secret:ro"]
    ports: ["127.0.0.1:7420:7400", "127.0.0.1:7500:7480", "127.0.0.1:5674:5672",
      "127.0.0.1:7422:7402", "127.0.0.1:7424:6379", "127.0.0.1:7425-7427:7405-7407"]

  dr-1:
    <<: *standby
    command: serve --name dr-1 --advertise-peer dr-1:7401 --advertise-client 127.0.0.1:7430
    volumes: ["dr-1:/var/lib/quorate", "secret:/secret:ro"]
    ports: ["127.0.0.1:7430:7400", "127.0.0.1:5675:5672"]
  dr-2:
    <<: *standby
    command: serve --name dr-2 --advertise-peer dr-2:7401 --advertise-client 127.0.0.1:7440
    volumes: ["dr-2:/var/lib/quorate", "secret:/secret:ro"]
    ports: ["127.0.0.1:7440:7400", "127.0.0.1:5676:5672"]
  dr-3:
    <<: *standby
    command: serve --name dr-3 --advertise-peer dr-3:7401 --advertise-client 127.0.0.1:7450
    volumes: ["dr-3:/var/lib/quorate", "secret:/secret:ro"]
    ports: ["127.0.0.1:7450:7400", "127.0.0.1:5677:5672"]

  prometheus:
    <<: *monitoring
    image: prom/prometheus:v3.5.0
    volumes: ["./monitoring/prometheus:/etc/prometheus:ro"]
    ports: ["127.0.0.1:9090:9090"]
  grafana:
    <<: *monitoring
    image: grafana/grafana:12.1.1
    environment:
      # Viewing needs no login.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/cluster.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./monitoring/grafana/datasources:/etc/grafana/provisioning/datasources:ro
      - ./monitoring/grafana/dashboards:/etc/grafana/provisioning/dashboards:ro
    ports: ["127.0.0.1:3000:3000"]

networks:
  cluster: {}

volumes:
  secret:
  quorate-1:
  quorate-2:
  quorate-3:
  dr-1:
  dr-2:
  dr-3:
