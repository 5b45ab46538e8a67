#!/bin/sh
# The first half of a node's user data: installs containerd and Kubernetes.
set -eu
export DEBIAN_FRONTEND=noninteractive
repository=https://pkgs.k8s.io/core:/stable:/v1.34/deb/

apt-get update
apt-get install -y containerd containernetworking-plugins curl iptables qemu-guest-agent
systemctl start qemu-guest-agent
curl -fsSL -o /etc/apt/keyrings/kubernetes.asc "${repository}Release.key"
echo "deb [signed-by=/etc/apt/keyrings/kubernetes.asc] $repository /" >/etc/apt/sources.list.d/kubernetes.list
apt-get update
apt-get install -y kubelet kubeadm kubectl
sandbox_image=$(kubeadm config images list --kubernetes-version "$(kubeadm version -o short)" | grep /pause:)
export sandbox_image
