# Three nodes on this machine: docker compose up
#
# The services are defined in deploy/compose.yaml. The name is the one that
# `-f deploy/compose.yaml` gives the project, so both use the same volumes.
name: deploy
include:
  - deploy/compose.yaml
