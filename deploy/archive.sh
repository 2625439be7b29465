#!/bin/sh
# Builds the release archive in the current directory, and prints its name. Usage: archive.sh [BINARY]
set -eu
umask 022
source=$(cd "$(dirname "$0")/.." && pwd)
binary=${1:-}
if [ -z "$binary" ]; then
  (cd "$source" && cargo build --profile dist --locked --bin quorate --target-dir target)
  binary=$source/target/dist/quorate
fi
binary=$(realpath -e "$binary")
version=$("$binary" --version)
name=quorate-$(echo "$version" | cut -d' ' -f2)-$(uname -m)-linux
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
root=$stage/$name

install -D -m 755 "$binary" "$root/quorate"
strip --strip-debug "$root/quorate"

# These keep their paths, so that the links between them work.
cp -R "$source/LICENSE" "$source"/*.md "$source/docs" "$root"
mkdir "$root/deploy"
cp -R "$source/deploy/systemd" "$source/deploy/monitoring" "$root/deploy"

mkdir "$root/completions" "$root/man"
"$binary" completions bash > "$root/completions/quorate.bash"
"$binary" completions zsh > "$root/completions/_quorate"
"$binary" completions fish > "$root/completions/quorate.fish"
"$binary" manual "$root/man" >&2

tar --create --gzip --sort=name --owner=0 --group=0 --numeric-owner --mode=a+rX --file "$name.tar.gz" --directory "$stage" "$name"
echo "$name.tar.gz"
