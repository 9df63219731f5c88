# Publishes a release for a tag vVERSION. docs/internals/releasing.md describes the procedure.
name: release

on:
  push:
    tags: ["v*"]

# The jobs that compile, and so run the code of dependencies, can only read.
permissions: {}

concurrency: release-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    outputs:
      version: ${{ steps.names.outputs.version }}
      image: ${{ steps.names.outputs.image }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Refuse a tag that differs from the version
        id: names
        run: |
          version=$(deploy/version.sh "$GITHUB_REF_NAME")
          echo "version=$version" >>"$GITHUB_OUTPUT"
          echo "image=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"

  build:
    needs: version
    strategy:
      matrix: &architectures
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    # A binary that is linked on the runner itself needs a newer glibc than Debian 12 and Ubuntu 22.04 have.
    container: rust:1-bookworm
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - name: Prepare the container
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends debhelper
          git config --global --add safe.directory "$PWD"
      - name: Build the archive, the package and the chart
        run: deploy/dist.sh target/packages
        env:
          QUORATE_IMAGE_REPOSITORY: ${{ needs.version.outputs.image }}
          QUORATE_MAINTAINER: ${{ vars.QUORATE_MAINTAINER }}
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.arch }}
          path: target/packages/
          if-no-files-found: error

  install:
    needs: build
    strategy:
      matrix: *architectures
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: ${{ matrix.arch }}
          path: packages
      - name: Install the package on the oldest supported systems, and run the demo
        run: |
          for system in debian:12 ubuntu:22.04; do
            docker run --rm --volume "$PWD/packages:/packages:ro" "$system" \
              sh -ec 'apt-get update; apt-get install --yes /packages/*.deb; quorate demo'
          done

  images:
    needs: [version, install]
    strategy:
      matrix: *architectures
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    permissions:
      contents: read
      packages: write
    env:
      IMAGE: ${{ needs.version.outputs.image }}:${{ needs.version.outputs.version }}
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: ${{ matrix.arch }}
          path: packages
      - name: Build both images from the archive's binary
        run: |
          mkdir deploy/prebuilt
          tar --extract --file packages/*.tar.gz --directory deploy/prebuilt --strip-components=2 --wildcards '*/bin/quorate'
          build() { # target, name
            docker build --file deploy/Dockerfile --target "$1" --tag "$2" \
              --build-arg QUORATE_BUILD=prebuilt --build-arg BUILD_IMAGE=debian:bookworm-slim \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
              --label "org.opencontainers.image.revision=$GITHUB_SHA" .
            docker run --rm --entrypoint quorate "$2" --version
          }
          build node "$IMAGE-$ARCH"
          build rabbitmq "$IMAGE-rabbitmq-$ARCH"
      - name: Push them
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$IMAGE-$ARCH"
          docker push "$IMAGE-rabbitmq-$ARCH"
        env:
          GH_TOKEN: ${{ github.token }}

  publish:
    needs: [version, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
      IMAGE: ${{ needs.version.outputs.image }}:${{ needs.version.outputs.version }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          path: built
      # Both architectures have built the same chart, and the release has one copy.
      - name: Merge the files and their checksums
        run: |
          mkdir release
          cp built/*/*.tar.gz built/*/*.deb built/amd64/*.tgz release/
          sort --stable --unique --key=2 built/amd64/SHA256SUMS built/arm64/SHA256SUMS >release/SHA256SUMS
          cd release
          sha256sum --check --strict SHA256SUMS
      - name: Give each image one name for both architectures
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for image in "$IMAGE" "$IMAGE-rabbitmq"; do
            docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          done
      - name: Publish the release
        run: |
          pages=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME
          cat >notes.md <<END
          [Changes]($pages/CHANGELOG.md), [installing]($pages/docs/install.md) and [upgrading]($pages/docs/upgrading.md).

          - The image of a node: \`$IMAGE\`
          - The replacement for RabbitMQ's image: \`$IMAGE-rabbitmq\`
          END
          gh release create "$GITHUB_REF_NAME" release/* --repo "$GITHUB_REPOSITORY" --verify-tag \
            --title "Quorate $VERSION" --notes-file notes.md
