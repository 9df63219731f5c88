# The nodes of compose.yaml with TLS, on the same ports and with data of their own:
#
#   docker compose -f deploy/compose.secure.yaml up --build -d
#
# docs/security.md goes on from there. The service `tls` writes the certificates once, into a volume that
# all nodes read. On real machines give each node its own key only, and keep ca.key off them.

x-tls: &tls
  QUORATE_WEB_NODES: https://localhost:7407,https://localhost:7417,https://localhost:7427,https://127.0.0.1:7407,https://127.0.0.1:7417,https://127.0.0.1:7427
  QUORATE_WEB_ORIGIN: https://localhost:${QUORATE_MANAGEMENT_PORT:-15672},https://127.0.0.1:${QUORATE_MANAGEMENT_PORT:-15672}
  QUORATE_TLS_CA: /tls/ca.pem
  # The image's health check speaks plain HTTP.
  QUORATE_TLS_OPTIONAL: http

x-node: &node
  depends_on:
    tls: { condition: service_completed_successfully }

services:
  tls:
    image: ${QUORATE_IMAGE:-quorate:local}
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      args:
        QUORATE_BUILD: ${QUORATE_BUILD:-source}
        QUORATE_COMMIT: ${QUORATE_COMMIT:-unknown}
        BUILD_IMAGE: ${QUORATE_BUILD_IMAGE:-rust:1-slim-bookworm}
    # A volume that is first mounted here belongs to the image's user.
    command: tls init quorate-1 quorate-2 quorate-3 --dir /var/lib/quorate
    volumes: ["tls:/var/lib/quorate"]
    network_mode: none
    healthcheck: { disable: true }
  quorate-1:
    <<: *node
    extends: { file: compose.yaml, service: quorate-1 }
    environment:
      <<: *tls
      QUORATE_TLS_CERT: /tls/quorate-1.pem
      QUORATE_TLS_KEY: /tls/quorate-1.key
    volumes: ["secure-1:/var/lib/quorate", "tls:/tls:ro"]
  quorate-2:
    <<: *node
    extends: { file: compose.yaml, service: quorate-2 }
    environment:
      <<: *tls
      QUORATE_TLS_CERT: /tls/quorate-2.pem
      QUORATE_TLS_KEY: /tls/quorate-2.key
    volumes: ["secure-2:/var/lib/quorate", "tls:/tls:ro"]
  quorate-3:
    <<: *node
    extends: { file: compose.yaml, service: quorate-3 }
    environment:
      <<: *tls
      QUORATE_TLS_CERT: /tls/quorate-3.pem
      QUORATE_TLS_KEY: /tls/quorate-3.key
    volumes: ["secure-3:/var/lib/quorate", "tls:/tls:ro"]

networks:
  cluster: {}

volumes:
  tls:
  secure-1:
  secure-2:
  secure-3:
