#!/usr/bin/env bash
# Builds what a Kubernetes cluster would pull from registries: the CSI sidecars as images, a busybox image, the snapshot
# controller with its resource definitions, and csi-sanity.
# Usage: build.sh DIRECTORY
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
out=$1
TMP=$(mktemp -d)
trap 'rm -rf "$TMP"' EXIT
# shellcheck source=packaging/release/oci.sh
. "$here/../../../packaging/release/oci.sh"

CGO_ENABLED=0 go build -C "$here" -trimpath -ldflags '-s -w' -o "$TMP/programs/" tool
for sidecar in csi-provisioner csi-attacher csi-resizer csi-snapshotter; do
  install -D -t "$TMP/$sidecar" "$TMP/programs/$sidecar"
  write_image "$TMP/$sidecar" "$sidecar" test "{\"Entrypoint\": [\"/$sidecar\"]}" 1 "$out/$sidecar.oci.tar"
done
mv "$TMP"/programs/{snapshot-controller,csi-sanity} "$out"

client=$(go list -C "$here" -m -f '{{.Dir}}' github.com/kubernetes-csi/external-snapshotter/client/v8)
install -D -m 644 -t "$out/crds" "$client"/config/crd/*_*.yaml

# Its default command also makes it the image of every pod's sandbox.
install -D -t "$TMP/busybox/bin" /bin/busybox
for applet in sh sleep cat df dd httpd hostname sync blockdev head; do ln -s busybox "$TMP/busybox/bin/$applet"; done
write_image "$TMP/busybox" busybox test '{"Cmd": ["/bin/sleep", "1000000"], "Env": ["PATH=/bin"]}' 1 "$out/busybox.oci.tar"
