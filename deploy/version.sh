#!/usr/bin/env bash
# Prints the version of this tree. With a tag, it fails unless that is the version's tag: deploy/version.sh [TAG]
set -euo pipefail
cd "$(dirname "$0")/.."

version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)".*/\1/p' Cargo.toml)
if [ $# -gt 0 ] && [ "$1" != "v$version" ]; then
    echo "the tag is $1, and Cargo.toml has the version $version: tag this commit v$version, or change the version" >&2
    exit 1
fi
echo "${version:?Cargo.toml has no version in [workspace.package]}"
