#!/bin/sh
# Builds the Debian package in the current directory, and prints its name. Usage: build.sh [BINARY]
set -eu
umask 022
source=$(cd "$(dirname "$0")/../.." && pwd)
binary=${1:-}
if [ -z "$binary" ]; then
  (cd "$source" && cargo build --profile dist --locked --bin quorate --target-dir target)
  binary=$source/target/dist/quorate
fi
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

put() { install -D -m "$1" "$2" "$root/$3"; }
put 755 "$binary" usr/bin/quorate
strip --strip-debug "$root/usr/bin/quorate"
put 644 "$source/deploy/systemd/quorate.service" usr/lib/systemd/system/quorate.service
put 644 "$source/deploy/systemd/quorate.sysusers" usr/lib/sysusers.d/quorate.conf
put 600 "$source/deploy/systemd/quorate.conf" etc/quorate/quorate.conf
install -D -m 755 -t "$root/DEBIAN" "$source/deploy/debian/postinst" "$source/deploy/debian/prerm"
install -D -m 644 -t "$root/usr/share/doc/quorate" "$source"/docs/*.*
install -D -m 644 -t "$root/usr/share/doc/quorate/internals" "$source"/docs/internals/*
install -D -m 644 -t "$root/usr/share/quorate" "$source"/deploy/monitoring/*

for shell in bash:bash-completion/completions/quorate zsh:zsh/vendor-completions/_quorate \
  fish:fish/vendor_completions.d/quorate.fish; do
  "$binary" completions "${shell%%:*}" > "$root/script"
  put 644 "$root/script" "usr/share/${shell#*:}"
done
rm "$root/script"
mkdir -p "$root/usr/share/man/man1"
"$binary" manual "$root/usr/share/man/man1"
gzip -9n "$root"/usr/share/man/man1/*

version=$("$binary" --version | cut -d' ' -f2)
architecture=$(dpkg --print-architecture)
echo /etc/quorate/quorate.conf > "$root/DEBIAN/conffiles"
cat > "$root/DEBIAN/control" <<END
Package: quorate
Version: $version
Architecture: $architecture
Maintainer: The Quorate developers
Installed-Size: $(du -sk "$root" | cut -f1)
Depends: libc6 (>= $(getconf GNU_LIBC_VERSION | cut -d' ' -f2)), libgcc-s1, systemd | systemd-sysusers
Suggests: redis-tools
Section: database
Priority: optional
Description: Redis-compatible store that loses no acknowledged write
 Every write is on disk on a majority of the members before its reply.
END
package=quorate_${version}_$architecture.deb
dpkg-deb --root-owner-group -Zgzip --build "$root" "$package" >&2
echo "$package"
