#!/bin/sh
# The end of a test node's user data. It stands in for kubeadm, whose images are in a registry.
set -eu
name=$(hostname)
mkdir -p /var/lib/kubelet
download() { curl -fsS "http://10.90.0.254:8000/$1"; }

for file in kubelet kube-proxy csi-sanity; do download "$file" >"/usr/local/bin/$file"; done
chmod +x /usr/local/bin/*
download "$name.conf" >/etc/kubelet.conf
download kube-proxy.conf >/etc/kube-proxy.conf

images="busybox hearth-csi-0.0.0-dev-linux-amd64"
if [ "$name" = control ]; then
  images="$images hearth-cloud-controller-0.0.0-dev-linux-amd64 csi-provisioner csi-attacher csi-resizer csi-snapshotter"
fi
for image in $images; do download "$image.oci.tar" | ctr --namespace k8s.io images import -; done

cat >/etc/kubelet.yaml <<CONFIG
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: systemd
resolvConf: /run/systemd/resolve/resolv.conf
runtimeRequestTimeout: 10m
CONFIG
# shellcheck disable=SC2016
systemd-run --unit kubelet --property EnvironmentFile=/etc/default/kubelet \
  /usr/local/bin/kubelet --config /etc/kubelet.yaml --kubeconfig /etc/kubelet.conf '$KUBELET_EXTRA_ARGS'
systemd-run --unit kube-proxy --property Restart=always \
  /usr/local/bin/kube-proxy --kubeconfig /etc/kube-proxy.conf --cluster-cidr 10.244.0.0/16
