#!/bin/sh
# Does what Firecracker's jailer does before it runs Firecracker. The package test runs it inside the units, in a new mount namespace.
set -eu
jail=$(mktemp -d /var/lib/hearth/jail.XXXXXX)
user=1879048192
mount --bind "$jail" "$jail"
cd "$jail"
for device in /dev/kvm /dev/net/tun /dev/userfaultfd; do
  [ ! -c "$device" ] || mknod "${device##*/}" c "$(stat -c 0x%t "$device")" "$(stat -c 0x%T "$device")"
done
mkdir old
chown -R "$user:$user" .
setpriv --reuid "$user" --regid "$user" --clear-groups true
exec pivot_root . old
