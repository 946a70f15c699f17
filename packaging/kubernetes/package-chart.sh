#!/bin/sh
# Packages the Helm chart with IMAGE as the default of image.repository, and writes larder-VERSION.tgz to DIRECTORY.
#
# Usage: package-chart.sh IMAGE DIRECTORY, where IMAGE has no tag.
set -eu

image=$1 directory=$2
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
chart=$scratch/larder

cp -R "$(dirname "$0")/larder" "$chart"
sed -i "/^image:/,/^[a-z]/ s|^  repository: .*|  repository: $image|" "$chart/values.yaml"

version=$(sed -n 's/^appVersion: //p' "$chart/Chart.yaml")
if ! helm template "$chart" | tr -d '" ' | grep -Fx "image:$image:$version" > /dev/null; then
    echo "the chart does not use the image $image:$version" >&2
    exit 1
fi
helm package "$chart" --destination "$directory"
