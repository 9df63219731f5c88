# Three nodes with TLS and logins, on the ports of compose.yaml and with data of their own:
#
#   docker compose -f deploy/compose.secure.yaml up --build -d
#   docker compose -f deploy/compose.secure.yaml exec quorate-1 quorate user add root --role admin
#
# The nodes refuse every client until the second command has added a user. docs/security.md goes on from there.
#
# The service `tls` writes a CA, the certificates and the cluster's secret once. Each node gets its own key, and none gets ca.key.
# This file does not extend compose.yaml, whose nodes are open.

x-image: &image
  image: ${QUORATE_IMAGE:-quorate:local}
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    args:
      QUORATE_BUILD: ${QUORATE_BUILD:-source}
      QUORATE_COMMIT: ${QUORATE_COMMIT:-unknown}
      BUILD_IMAGE: ${QUORATE_BUILD_IMAGE:-rust:1-slim-bookworm}

x-node: &node
  <<: *image
  depends_on:
    tls: { condition: service_completed_successfully }
  environment:
    # With these three, a command in a node's container acts as the operator. The certificate is a flag, because the command
    # line would log in with it.
    QUORATE_CLUSTER_SECRET_FILE: /tls/cluster.secret
    QUORATE_TLS_CA: /tls/ca.pem
    QUORATE_ENDPOINT: quorate-1:7400,quorate-2:7400,quorate-3:7400
    # The image's health check speaks plain HTTP.
    QUORATE_TLS_OPTIONAL: http
    # Taken from the environment, if it is set there. Volumes of 0.6.0 without `auth enable` start only with true or false.
    QUORATE_OPEN:
    # compose.yaml explains the others.
    QUORATE_PEERS: quorate-1:7401,quorate-2:7401,quorate-3:7401
    QUORATE_THREADS:
    QUORATE_AUTO_JOIN: "true"
    QUORATE_CLIENT_ALIAS: 127.0.0.1:7400=quorate-1:7400,127.0.0.1:7410=quorate-2:7400,127.0.0.1:7420=quorate-3:7400
    QUORATE_WEB_NODES: https://localhost:7407,https://localhost:7417,https://localhost:7427,https://127.0.0.1:7407,https://127.0.0.1:7417,https://127.0.0.1:7427
    QUORATE_WEB_ORIGIN: https://localhost:${QUORATE_MANAGEMENT_PORT:-15672},https://127.0.0.1:${QUORATE_MANAGEMENT_PORT:-15672}
  restart: unless-stopped
  stop_grace_period: 30s
  networks: [cluster]
  logging:
    driver: json-file
    options: { max-size: 10m, max-file: "3" }

services:
  tls:
    <<: *image
    # The nodes' new volumes belong to root.
    user: root
    entrypoint: [sh, -ec]
    command:
      - |
        quorate tls init quorate-1 quorate-2 quorate-3 --dir .
        quorate secret new cluster.secret
        for node in quorate-1 quorate-2 quorate-3; do
            install -o quorate -m 0600 -t /$$node ca.pem cluster.secret
            install -o quorate -m 0600 $$node.pem /$$node/node.pem
            install -o quorate -m 0600 $$node.key /$$node/node.key
        done
    volumes: ["tls:/var/lib/quorate", "tls-1:/quorate-1", "tls-2:/quorate-2", "tls-3:/quorate-3"]
    network_mode: none
    healthcheck: { disable: true }

  quorate-1:
    <<: *node
    command: serve --name quorate-1 --advertise-peer quorate-1:7401 --advertise-client 127.0.0.1:7400
      --tls-cert /tls/node.pem --tls-key /tls/node.key
    volumes: ["secure-1:/var/lib/quorate", "tls-1:/tls:ro"]
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7480:7480", "127.0.0.1:5672:5672",
      "127.0.0.1:7402:7402", "127.0.0.1:7404:6379", "127.0.0.1:7405-7407:7405-7407",
      "127.0.0.1:${QUORATE_MANAGEMENT_PORT:-15672}:7407"]
  quorate-2:
    <<: *node
    command: serve --name quorate-2 --advertise-peer quorate-2:7401 --advertise-client 127.0.0.1:7410
      --tls-cert /tls/node.pem --tls-key /tls/node.key
    volumes: ["secure-2:/var/lib/quorate", "tls-2:/tls:ro"]
    ports: ["127.0.0.1:7410:7400", "127.0.0.1:7490:7480", "127.0.0.1:5673:5672",
      "127.0.0.1:7412:7402", "127.0.0.1:7414:6379", "127.0.0.1:7415-7417:7405-7407"]
  quorate-3:
    <<: *node
    command: serve --name quorate-3 --advertise-peer quorate-3:7401 --advertise-client 127.0.0.1:7420
      --tls-cert /tls/node.pem --tls-key /tls/node.key
    volumes: ["secure-3:/var/lib/quorate", "tls-3:/tls:ro"]
    ports: ["127.0.0.1:7420:7400", "127.0.0.1:7500:7480", "127.0.0.1:5674:5672",
      "127.0.0.1:7422:7402", "127.0.0.1:7424:6379", "127.0.0.1:7425-7427:7405-7407"]

networks:
  cluster: {}

volumes:
  tls:
  tls-1:
  tls-2:
  tls-3:
  secure-1:
  secure-2:
  secure-3:
