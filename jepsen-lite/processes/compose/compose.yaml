# The cluster that jepsen-lite breaks in containers. The harness starts it by itself; by hand:
#
#   install -D target/release/quorate deploy/prebuilt/quorate
#   docker build -f deploy/Dockerfile -t quorate:jepsen-lite \
#       --build-arg QUORATE_BUILD=prebuilt --build-arg BUILD_IMAGE=debian:bookworm-slim .
#   docker-compose -f jepsen-lite/processes/compose/compose.yaml up -d node-0 node-1 node-2
#
# Two networks. Nodes reach each other on `peer` only, which has no way out; clients reach nodes on `client`, by
# ports of the host's loopback. So a leader can be cut off from its peers while clients still reach it, which is
# where stale reads would show. Addresses are fixed: a node that comes back is found where it was.
#
# Nothing is restarted by the engine: what was killed stays dead until the schedule says otherwise.

x-node: &node
  env_file: ${SETTINGS:-settings.env}
  environment:
    # Beside it, in the same volume, there is room for an audit log.
    QUORATE_DATA: /var/lib/quorate/data
    # The cluster holds only test data, and its clients have no login. Variables, because an older image refuses unknown flags.
    QUORATE_CLUSTER_SECRET: the-public-secret-of-the-fault-tests
    QUORATE_OPEN: "true"
  restart: "no"
  # Longer than the server's own deadline for leaving in order (20 s).
  stop_grace_period: 30s
  mem_limit: ${MEMORY:-1g}
  logging:
    driver: json-file
    options: { max-size: 50m, max-file: "2" }

services:
  node-0:
    <<: *node
    container_name: ${COMPOSE_PROJECT_NAME:-jepsen-lite}-node-0
    image: ${IMAGE_0:-quorate:jepsen-lite}
    command: serve --name node-0 --advertise-peer 10.213.1.10:7401 --advertise-client 127.0.0.1:${PORT_0:-7500}
    volumes: ["node-0:/var/lib/quorate"]
    ports: ["127.0.0.1:${PORT_0:-7500}:7400"]
    networks: { peer: { ipv4_address: 10.213.1.10 }, client: { ipv4_address: 10.213.2.10 } }
  node-1:
    <<: *node
    container_name: ${COMPOSE_PROJECT_NAME:-jepsen-lite}-node-1
    image: ${IMAGE_1:-quorate:jepsen-lite}
    command: serve --name node-1 --advertise-peer 10.213.1.11:7401 --advertise-client 127.0.0.1:${PORT_1:-7501}
    volumes: ["node-1:/var/lib/quorate"]
    ports: ["127.0.0.1:${PORT_1:-7501}:7400"]
    networks: { peer: { ipv4_address: 10.213.1.11 }, client: { ipv4_address: 10.213.2.11 } }
  node-2:
    <<: *node
    container_name: ${COMPOSE_PROJECT_NAME:-jepsen-lite}-node-2
    image: ${IMAGE_2:-quorate:jepsen-lite}
    command: serve --name node-2 --advertise-peer 10.213.1.12:7401 --advertise-client 127.0.0.1:${PORT_2:-7502}
    volumes: ["node-2:/var/lib/quorate"]
    ports: ["127.0.0.1:${PORT_2:-7502}:7400"]
    networks: { peer: { ipv4_address: 10.213.1.12 }, client: { ipv4_address: 10.213.2.12 } }
  node-3:
    <<: *node
    container_name: ${COMPOSE_PROJECT_NAME:-jepsen-lite}-node-3
    image: ${IMAGE_3:-quorate:jepsen-lite}
    command: serve --name node-3 --advertise-peer 10.213.1.13:7401 --advertise-client 127.0.0.1:${PORT_3:-7503}
    volumes: ["node-3:/var/lib/quorate"]
    ports: ["127.0.0.1:${PORT_3:-7503}:7400"]
    networks: { peer: { ipv4_address: 10.213.1.13 }, client: { ipv4_address: 10.213.2.13 } }
  node-4:
    <<: *node
    container_name: ${COMPOSE_PROJECT_NAME:-jepsen-lite}-node-4
    image: ${IMAGE_4:-quorate:jepsen-lite}
    command: serve --name node-4 --advertise-peer 10.213.1.14:7401 --advertise-client 127.0.0.1:${PORT_4:-7504}
    volumes: ["node-4:/var/lib/quorate"]
    ports: ["127.0.0.1:${PORT_4:-7504}:7400"]
    networks: { peer: { ipv4_address: 10.213.1.14 }, client: { ipv4_address: 10.213.2.14 } }

networks:
  peer:
    internal: true
    ipam: { config: [{ subnet: 10.213.1.0/24 }] }
  client:
    ipam: { config: [{ subnet: 10.213.2.0/24 }] }

volumes:
  node-0:
  node-1:
  node-2:
  node-3:
  node-4:
