#!/usr/bin/env bash
# Builds the files of a release for this machine's architecture: an archive, a Debian package, the Helm chart and SHA256SUMS.
#
#   deploy/dist.sh [DIR]        (by default target/packages)
#
#   QUORATE_BIN                 a finished binary of this version, in place of a build with the profile `dist`
#   QUORATE_IMAGE_REPOSITORY    the repository that has this version's image, as the chart's default
#   QUORATE_MAINTAINER          the package's maintainer, `NAME <ADDRESS>`; by default the author of the last commit
#
# Needs Debian or Ubuntu with debhelper, and helm.
set -euo pipefail
umask 022

fail() {
    printf 'dist.sh: %s\n' "$*" >&2
    exit 1
}

[[ $# -le 1 && ${1:-} != -* ]] || fail "usage: deploy/dist.sh [DIR]"
out=${1:+$(realpath --canonicalize-missing "$1")}
binary=${QUORATE_BIN:+$(realpath --canonicalize-missing "$QUORATE_BIN")}
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
out=${out:-$target/packages}
version=$(deploy/version.sh)

# Everything that can be refused is refused before the long build.
command -v dh >/dev/null || fail "debhelper is missing: apt-get install debhelper"
command -v helm >/dev/null || fail "helm is missing: install Helm, and put it on the PATH"
maintainer=${QUORATE_MAINTAINER:-$(git log -1 --format='%an <%ae>' 2>/dev/null || true)}
[[ $maintainer == ?*' <'?*@?*'>' ]] || fail "set QUORATE_MAINTAINER to 'NAME <ADDRESS>', for the Debian package"
repository=${QUORATE_IMAGE_REPOSITORY:-}
[[ $repository =~ ^([a-z0-9.-]+(:[0-9]+)?/)?[a-z0-9._/-]*$ ]] ||
    fail "QUORATE_IMAGE_REPOSITORY must be an image's name in lower case, without a tag: $repository"
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
mkdir -p "$out"

if [ -z "$binary" ]; then
    cargo build --profile dist --locked -p quorate-server
    binary=$target/dist/quorate
fi
identity=$("$binary" --version) || fail "$binary does not run on this machine: set QUORATE_BIN to a binary that does"
[[ $identity =~ ^"quorate $version (commit ".*", "(.*)")"$ ]] ||
    fail "$binary says '$identity', and this tree is $version: build it again"
name=quorate-$version-${BASH_REMATCH[1]}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/$name
archive=$name.tar.gz
package=quorate_${version}_$(dpkg --print-architecture).deb
chart=quorate-$version.tgz

# The archive has the layout of /usr/local. The Debian package takes its files from the same tree.
build_tree() {
    install -D "$binary" "$tree/bin/quorate"
    install -D -m 0644 -t "$tree/lib/systemd/system" deploy/quorate.service
    copy_manual "$tree/share/doc/quorate"
    "$binary" man --dir "$tree/share/man/man1"
    completions bash bash-completion/completions/quorate
    completions zsh zsh/site-functions/_quorate
    completions fish fish/vendor_completions.d/quorate.fish
}

# The pages and the files that users need keep their places in the repository, so the links between them work. The patterns
# leave out what else may lie in a checkout, such as the token beside prometheus.yml.
copy_manual() { # directory
    install -D -m 0644 -t "$1" deploy/quorate.toml
    cp -R --parents --no-preserve=mode --target-directory "$1" \
        {README,CHANGELOG,SECURITY,CONTRIBUTING,ARCHITECTURE,STYLE}.md LICENSE docs \
        jepsen-lite/*.md tests/interop/README.md crates/client/{README.md,examples} proto/quorate/v1/*.proto \
        deploy/{kubernetes.yaml,quorate.service,helm/values.yaml} \
        deploy/monitoring/{prometheus/{prometheus,rules}.yml,grafana/*/*.{json,yml}} \
        examples/{*.{md,py},go/{*.go,go.mod},java/*.java,chat/{*.{md,py,txt},page}}
    # The pages for contributors also link to the source, which is not packaged. Those links become plain text.
    find "$1" -name '*.md' -exec perl -MFile::Basename -0777 -pi \
        -e 's{\[([^][]*)\]\((?!\w+:)([^)#\s]+)[^)]*\)}{-e dirname($ARGV) . "/$2" ? $& : $1}ge' {} +
}

completions() { # shell, file below share/
    "$binary" completions "$1" | install -D -m 0644 /dev/stdin "$tree/share/$2"
}

build_archive() {
    tar --create --gzip --file "$work/$archive" --directory "$work" \
        --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$name"
}

build_package() {
    cp -R deploy/debian "$tree"
    echo "Maintainer: $maintainer" | sed -i '/^Source:/r /dev/stdin' "$tree/debian/control"
    cat >"$tree/debian/changelog" <<END
quorate ($version) stable; urgency=medium

  * Release $version. CHANGELOG.md lists its changes.

 -- $maintainer  $(date --utc --rfc-email --date "@$SOURCE_DATE_EPOCH")
END
    (cd "$tree" && debian/rules binary >/dev/null)
}

build_chart() {
    cp -R deploy/helm "$work/chart"
    if [ -n "$repository" ]; then
        sed -i -e "1s|.*|# The image of this release.|" \
            -e "/^image:/,/^[a-z]/{s|^  repository:.*|  repository: $repository|; s|^  tag:.*|  tag: \"$version\"|}" "$work/chart/values.yaml"
    fi
    helm package "$work/chart" --version "$version" --app-version "$version" --destination "$work" >/dev/null
}

build_tree
build_archive
build_package
build_chart
(cd "$work" && sha256sum "$archive" "$package" "$chart" >SHA256SUMS)
for file in "$archive" "$package" "$chart" SHA256SUMS; do
    mv "$work/$file" "$out/"
    echo "$out/$file"
done
