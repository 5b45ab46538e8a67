#!/usr/bin/env bash
# ceph.sh DIR [ADDRESS]: runs a Ceph cluster of one monitor and one in-memory OSD, by default on loopback, with cephx, until it is terminated.
# Prints `ready` once the pool `vms` has the namespace `hearth`, which `client.hearth` (DIR/hearth.keyring) may use.
set -euo pipefail
dir=$1 address=${2:-127.0.0.1}
fsid=$(cat /proc/sys/kernel/random/uuid)
export CEPH_CONF=$dir/ceph.conf
mkdir -p "$dir/mon" "$dir/osd"
cat >"$CEPH_CONF" <<END
[global]
fsid = $fsid
mon_host = v2:$address:3300
keyring = $dir/keyring
run_dir = $dir
crash_dir = $dir
admin_socket =
log_file = $dir/\$name.log
mon_cluster_log_file = $dir/cluster.log
osd_pool_default_size = 1
osd_crush_chooseleaf_type = 0
[mon]
mon_data = $dir/mon
mon_data_avail_crit = 0
paxos_propose_interval = 0.1
[osd]
osd_data = $dir/osd
public_addr = $address
cluster_addr = $address
osd_objectstore = memstore
memstore_device_bytes = 1073741824
osd_op_num_shards = 1
# The data of deleted snapshots is otherwise freed at two objects in five seconds.
osd_snap_trim_sleep = 0.001
END
trap 'jobs -p | xargs -r kill -KILL; wait' EXIT
trap exit TERM

key() { ceph-authtool "$dir/keyring" --gen-key --name "$@"; }
key mon. --create-keyring --cap mon 'allow *'
key client.admin --cap mon 'allow *' --cap osd 'allow *'
key osd.0 --cap mon 'allow profile osd' --cap osd 'allow *'
monmaptool --create --fsid "$fsid" --addv a "[v2:$address:3300]" "$dir/monmap"
ceph-mon --mkfs --id a --monmap "$dir/monmap"
ceph-mon --foreground --id a &

osd=$(cat /proc/sys/kernel/random/uuid)
ceph osd create "$osd"
ceph-osd --mkfs --id 0 --osd-uuid "$osd"
ceph-osd --foreground --id 0 &
echo $! >"$dir/osd.pid"

ceph osd pool create vms 1 1 --autoscale-mode=off
rbd pool init vms
rbd namespace create vms/hearth
# The capabilities that docs/guides/ceph.md asks for.
ceph auth get-or-create client.hearth mon 'profile rbd' osd 'profile rbd pool=vms namespace=hearth' -o "$dir/hearth.keyring"
echo ready
wait
