#!/bin/sh
# The second half of a node's user data. Hearth routes each node's pod range, so pods need no overlay and no network daemon.
set -eu

echo 'KUBELET_EXTRA_ARGS=--cloud-provider=external --node-ip=0.0.0.0' >/etc/default/kubelet
echo 'net.ipv4.ip_forward = 1' >/etc/sysctl.d/kubernetes.conf
sysctl -q -p /etc/sysctl.d/kubernetes.conf

cat >/etc/containerd/config.toml <<CONFIG
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "${sandbox_image:?install.sh sets it}"
cni = { bin_dir = "/usr/lib/cni", conf_template = "/etc/containerd/cni.template" }
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { SystemdCgroup = true }
CONFIG

interface=$(ip route show default | awk '{ print $5; exit }')
cat >/etc/containerd/cni.template <<TEMPLATE
{
  "name": "pods",
  "cniVersion": "1.0.0",
  "plugins": [
    {
      "type": "ptp",
      "mtu": $(cat "/sys/class/net/$interface/mtu"),
      "ipam": { "type": "host-local", "subnet": "{{.PodCIDR}}", "routes": [{ "dst": "0.0.0.0/0" }] }
    },
    { "type": "portmap", "capabilities": { "portMappings": true } }
  ]
}
TEMPLATE
systemctl restart containerd
