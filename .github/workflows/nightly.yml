# Runs the checks of a release every night. They include the long tier, which no single change has to pass.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency: nightly

jobs:
  release-check:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The upgrade tests build the released commits.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      # The checks need Debian 12 and root, network namespaces, and the runner's container engine with its published ports.
      - name: Run the release check
        run: |
          docker run --rm --privileged --network host --init \
            --volume /var/run/docker.sock:/var/run/docker.sock \
            --volume "$MAMBA_EXE:/usr/local/bin/micromamba:ro" \
            --volume "$PWD:$PWD" --workdir "$PWD" \
            rust:1-bookworm bash -ec '
              apt-get update
              apt-get install --yes --no-install-recommends docker.io docker-compose python3-venv
              git config --global --add safe.directory "*"
              .ci/release-check'
