#!/usr/bin/env bash
# Runs a release's OCI image under runc. Usage, in an empty directory and a network namespace: container.sh RELEASE
set -euxo pipefail
name=hearth-test-$$
runc() { command runc --root "$PWD/runc" "$@"; }
trap 'tail -n 30 container.log; runc delete --force "$name"' EXIT

eventually() {
  local deadline=$((SECONDS + 300))
  until "$@"; do
    [ "$SECONDS" -lt "$deadline" ]
    sleep 1
  done
}

# A new container on the host's network, with the same volumes each time. `$entry` is the image's entry point.
start() { # jq expression for the command
  rm -rf bundle
  umoci unpack --image "layout:$(umoci list --layout layout)" bundle
  jq --arg here "$PWD" '.process.args as $entry | .process.args = '"$1"' | .process.terminal = false
    | del(.linux.namespaces[] | select(.type == "network")) | del(.mounts[] | select(.destination == "/var/lib/hearth"))
    | .mounts += [{source: "\($here)/volume", destination: "/var/lib/hearth"}, {source: "\($here)/k8s", destination: "\($here)/k8s"}
      | . + {type: "bind", options: ["rbind"]}]' bundle/config.json >config.json
  mv config.json bundle
  runc run --bundle bundle "$name" </dev/null >container.log 2>&1 &
}

stop() {
  runc kill "$name" TERM
  wait $!
}

mkdir layout volume k8s
tar -C layout -xf "$1"/hearth-[0-9]*.oci.tar

ip address add 10.90.0.1/32 dev lo
cat >kubeadm.yaml <<YAML
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.90.0.1}
nodeRegistration: {name: cp1, criSocket: "unix://$PWD/unused.sock"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short)
certificatesDir: $PWD/k8s/pki
etcd: {local: {dataDir: $PWD/k8s/etcd}}
YAML
kubeadm init phase certs all --config kubeadm.yaml
KUBEADM_INIT_DRYRUN_DIR=$PWD/k8s kubeadm init phase etcd local --config kubeadm.yaml --dry-run
start "$(sed -En 's/^    - (etcd|--\S+)$/\1/p' k8s/etcd.yaml | jq -cRn '[inputs]')"
eventually curl -fsS --noproxy '*' http://127.0.0.1:2381/readyz
pki=k8s/pki/etcd
etcdctl --endpoints https://127.0.0.1:2379 --cacert $pki/ca.crt --cert $pki/healthcheck-client.crt --key $pki/healthcheck-client.key put a b
stop

has_record() { [ "$(dig @10.90.0.1 -p 5300 www.default.hearth.internal +short)" = 192.0.2.1 ]; }
dns="\$entry + [\"dns\", \"--address\", \"10.90.0.1\"]"
start "$dns"
eventually runc exec "$name" hearth dns record add default.hearth.internal www A 192.0.2.1
runc kill "$name" KILL
wait $! || true

# `hearth up` fails after it has started the services, because it cannot save its session.
start "[\"env\", \"HEARTH_CONFIG=/proc/none/context.toml\"] + $dns"
eventually grep -q 'keep running' container.log
eventually has_record
stop

start "$dns"
eventually runc exec "$name" hearth dns zone list
stop

start "$dns + [\"--mistyped\"]"
if wait $!; then exit 1; fi
