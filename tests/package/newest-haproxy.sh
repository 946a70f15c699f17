#!/bin/sh
# Unpacks the newest HAProxy that Debian has, and its libraries, without installing anything.
#
# Usage: newest-haproxy.sh DIRECTORY
#
# DIRECTORY/haproxy then runs the program. The packages come from the mirror that this host uses for its own release.
set -eu

mkdir -p "$1"
cd "$1"
rm -rf apt root haproxy
mkdir -p apt/lists/partial apt/cache/archives/partial apt/sources.list.d root
: > apt/status

# shellcheck disable=SC2016 # for apt-get
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -m 1 '/debian/$')
for suite in unstable experimental; do
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main"
done > apt/sources.list

own_apt() {
    apt-get -qqy -o "Dir::Etc::SourceList=$PWD/apt/sources.list" -o "Dir::Etc::SourceParts=$PWD/apt/sources.list.d" \
        -o "Dir::State=$PWD/apt" -o "Dir::State::status=$PWD/apt/status" -o "Dir::Cache=$PWD/apt/cache" \
        -o APT::Sandbox::User=root "$@"
}
own_apt update
own_apt install --download-only --no-install-recommends --target-release experimental haproxy
for package in apt/cache/archives/haproxy_*.deb apt/cache/archives/lib*.deb apt/cache/archives/zlib*.deb; do
    dpkg-deb --extract "$package" root
done
rm -r apt

# The program needs a newer C library than this host has, so it runs with its own dynamic linker.
libraries=$(dirname "$PWD"/root/usr/lib/*/libc.so.6)
linker=$(echo "$libraries"/ld-linux*.so.*)
printf '#!/bin/sh\nexec "%s" --library-path "%s" "%s" "$@"\n' "$linker" "$libraries" "$PWD/root/usr/sbin/haproxy" > haproxy
chmod +x haproxy
./haproxy -v | head -n 1
