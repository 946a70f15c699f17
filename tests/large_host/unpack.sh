#!/bin/sh
# Unpacks QEMU, BusyBox and Debian's kernel into a directory. Installing them could remove other packages, or change how
# this host boots.
#
# Usage: unpack.sh DIRECTORY
set -eu

rm -rf "$1"
mkdir -p "$1"
cd "$1"

# The libraries that this host lacks are those that apt would install.
plan=$(apt-get --simulate install --no-install-recommends qemu-system-x86)
libraries=$(echo "$plan" | awk '$1 == "Inst" && $2 ~ /^lib/ { print $2 }')
kernel=$(apt-cache depends linux-image-cloud-amd64 | awk '$1 == "Depends:" { print $2 }')
# shellcheck disable=SC2086 # Each package is one argument.
apt-get -q -o APT::Sandbox::User=root download busybox-static qemu-system-common qemu-system-data qemu-system-x86 seabios \
    $libraries $kernel
for package in *.deb; do
    dpkg-deb --extract "$package" .
    rm "$package"
done
