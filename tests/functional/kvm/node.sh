#!/usr/bin/env bash
# The init of the emulated KVM node: node.sh PROGRAMS_DIRECTORY. Runs each line of its console as a script.
set -eu

# What udev and systemd do on a real host. The kernel loads all other modules on demand.
modprobe -a virtio_net kvm-amd
mknod /dev/vhost-net c 10 238
chgrp 104 /dev/kvm /dev/vhost-net
chmod 660 /dev/kvm /dev/vhost-net
ip link set lo up
ip link set eth0 up
ip address add 10.90.0.7/24 dev eth0

export HOME=$TMPDIR HEARTH_DATA_DIR=$TMPDIR/data HEARTH_TINY_IMAGE=/nonexistent PATH=$1:$PATH
stty -echo -onlcr
echo "node: ready"
while read -r script; do
  status=0
  bash -ec "$script" </dev/null 2>&1 || status=$?
  echo "node: exit $status."
done
