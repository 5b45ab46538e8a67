#!/usr/bin/env bash
# Runs one step of the Kubernetes scenario, on a host of the cluster's LAN. The control plane runs here, on Chainfire; the
# kubelets run in two guests on different machines. The sandbox kills what a step leaves running.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
module=$here/../../../kubernetes
readonly HOST=10.90.0.254 SIMULATED_NODES=100
export KUBECONFIG=$DOWNLOADS/admin.conf

hearth() { "$HEARTH" "$@"; }
in_project() { hearth --project k8s "$@"; }
count() { in_project -o json "$@" list | jq length; }
start() { setsid "$@" >"${1##*/}.log" 2>&1 </dev/null & }
field() { kubectl get "$1" -o "jsonpath={$2}"; }
apply() { kubectl apply -f - >/dev/null; }

is() { # expected output, command...
  local actual
  actual=$("${@:2}")
  [ "$actual" = "$1" ] || { echo "\`${*:2}\` printed \`$actual\`, not \`$1\`" >&2 && return 1; }
}

eventually() { # seconds, command...
  local deadline=$((SECONDS + $1))
  until "${@:2}" >attempt.log 2>&1; do
    if ((SECONDS > deadline)); then
      cat attempt.log >&2
      kubectl get nodes,pods,pvc,services,events --all-namespaces >&2
      echo "timed out: ${*:2}" >&2
      return 1
    fi
    sleep 3
  done
}

add_user() { # file name, user, group
  local token
  token=$(openssl rand -hex 16)
  echo "$token,$2,$2,$3" >>tokens.csv
  jq -n --arg token "$token" --arg server "https://$HOST:6443" --arg ca "$(base64 -w0 server.crt)" '{
    apiVersion: "v1", kind: "Config", "current-context": "test",
    clusters: [{name: "test", cluster: {server: $server, "certificate-authority-data": $ca}}],
    users: [{name: "test", user: {token: $token}}], contexts: [{name: "test", context: {cluster: "test", user: "test"}}]
  }' >"$DOWNLOADS/$1.conf"
}

start_control_plane() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key -out server.crt -subj /CN=kubernetes \
    -addext "subjectAltName=IP:$HOST,IP:10.96.0.1"
  add_user admin admin system:masters
  add_user kube-proxy system:kube-proxy proxies
  add_user control system:node:control system:nodes
  add_user worker1 system:node:worker1 system:nodes

  start "${HEARTH}d" etcd --data-dir etcd
  start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$HOST" --service-cluster-ip-range 10.96.0.0/16 \
    --tls-cert-file server.crt --tls-private-key-file server.key --token-auth-file tokens.csv --authorization-mode Node,RBAC \
    --service-account-key-file server.crt --service-account-signing-key-file server.key --service-account-issuer kubernetes \
    --allow-privileged
  eventually 300 kubectl get --raw /readyz
  local common=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
  start kube-controller-manager "${common[@]}" --cloud-provider external --allocate-node-cidrs --cluster-cidr 10.244.0.0/16 \
    --root-ca-file server.crt --service-account-private-key-file server.key
  start kube-scheduler "${common[@]}"
  kubectl create -f "$DOWNLOADS/crds" >/dev/null
  kubectl wait crd --all --for condition=established --timeout 120s >/dev/null
  start "$DOWNLOADS/snapshot-controller" --kubeconfig "$KUBECONFIG"

  ln -s "$(command -v kubelet)" "$(command -v kube-proxy)" "$DOWNLOADS"
  start python3 -m http.server --bind "$HOST" --directory "$DOWNLOADS" 8000
}

# Applies the Terraform example. Only the installation of packages differs from the tutorial.
create_nodes() {
  hearth network ip-pool create public --range 10.90.0.100-10.90.0.110 --all-projects --default >/dev/null
  hearth node label node01 zone=a >/dev/null
  hearth node label node02 zone=b >/dev/null
  hearth image import "$NODE_IMAGE" --name debian-13 --public >/dev/null
  cp -r "$module/example" .
  cp "$here/join.sh" example
  printf '#!/bin/sh\nsandbox_image=localhost/busybox:test\n' >example/install.sh
  cat >example/test_override.tf <<'OVERRIDE'
locals {
  user_data = join("\n", [file("install.sh"), file("configure.sh"), file("join.sh")])
}
resource "hearth_vm" "control" { node_selector = { zone = "a" } }
resource "hearth_vm" "worker" { node_selector = { zone = "b" } }
OVERRIDE
  printf 'workers = 1\nvcpus = 1\nmemory = "2GiB"\ndisk_size = "5GiB"\n' >example/terraform.tfvars
  tofu -chdir=example init -plugin-dir "$PROVIDER_MIRROR" >/dev/null
  tofu -chdir=example apply -auto-approve >/dev/null
  eventually 1500 kubectl get node control worker1
  kubectl label node control node-role.kubernetes.io/control-plane= >/dev/null
}

install_chart() {
  local sidecar images=() vm
  for sidecar in provisioner attacher resizer snapshotter; do images+=(--set "images.$sidecar=localhost/csi-$sidecar:test"); done
  tofu -chdir=example output -raw helm_values >values.yaml
  helm install hearth "$DOWNLOADS/hearth-chart-0.0.0-dev.tgz" --namespace kube-system --values values.yaml "${images[@]}" \
    --set "hearth.url=$HEARTH_URL" --set-file "hearth.caCertificate=$HEARTH_CA_FILE" >/dev/null

  vm=$(in_project -o json vm show worker1)
  eventually 900 is "$(jq -r '"hearth://\(.project_id)/\(.id)"' <<<"$vm")" field node/worker1 .spec.providerID
  is b field node/worker1 '.metadata.labels.topology\.kubernetes\.io/zone'
  is "$(jq -r .address <<<"$vm")" field node/worker1 '.status.addresses[?(@.type=="InternalIP")].address'
  eventually 600 is "$(jq -r .id <<<"$vm")" field csinode/worker1 '.spec.drivers[0].nodeID'
  eventually 300 is False field node/worker1 '.status.conditions[?(@.type=="NetworkUnavailable")].status'
  eventually 900 kubectl wait pods --namespace kube-system --all --for condition=ready --timeout 10s
  kubectl get nodes -o wide -L topology.kubernetes.io/zone
  # Terraform does not undo the controller's labels and routes.
  tofu -chdir=example plan -detailed-exitcode >&2
}

claim() { # name, size, further fields as JSON
  jq -n --arg name "$1" --arg size "$2" --argjson more "${3:-null}" '{apiVersion: "v1", kind: "PersistentVolumeClaim", metadata: {name: $name},
    spec: ({accessModes: ["ReadWriteOnce"], resources: {requests: {storage: $size}}} + $more)}' | apply
}

# Each claim is mounted at /CLAIM. The claim `block` is a device there.
pod() { # name, node, script, claim...
  jq -n --arg name "$1" --arg node "$2" --arg script "$3" '$ARGS.positional as $claims | {
    apiVersion: "v1", kind: "Pod", metadata: {name: $name, labels: {app: $name}},
    spec: {
      nodeSelector: {"kubernetes.io/hostname": $node}, restartPolicy: "Never", terminationGracePeriodSeconds: 1,
      volumes: [$claims[] | {name: ., persistentVolumeClaim: {claimName: .}}],
      containers: [{
        name: "main", image: "localhost/busybox:test", command: ["sh", "-ec", $script],
        volumeMounts: [$claims[] | select(. != "block") | {name: ., mountPath: "/\(.)"}],
        volumeDevices: [$claims[] | select(. == "block") | {name: ., devicePath: "/block"}]
      }]
    }}' --args "${@:4}" | apply
}

balancer_address() { field service/web '.status.loadBalancer.ingress[0].ip' | grep .; }
healthy_backends() { in_project -o json load-balancer list | jq '[.[].backends[] | select(.health == "healthy")] | length'; }
machine_of() { in_project -o json volume show "$(field "pvc/$1" .spec.volumeName)" | jq -r .node; }
# A shell test that the file system at a path has at least so many MiB.
has_mib() { echo "set -- \$(df -Pm $1); [ \${9} -ge $2 ]"; }

use_volumes_and_load_balancer() {
  local address
  claim data 64Mi
  pod web control "echo hello >/data/note; sync; httpd -p 8080 -h /data
    until $(has_mib /data 200); do sleep 3; done; echo grown >/data/size; sync; sleep 1000000" data
  kubectl create service loadbalancer web --tcp 80:8080 >/dev/null
  eventually 300 balancer_address
  address=$(balancer_address)
  # The worker is healthy only if it reaches the pod on the other machine, through the pod range's route.
  eventually 900 is 2 healthy_backends
  for _ in 1 2 3 4; do is hello curl -fsS --max-time 60 "http://$address/note"; done

  kubectl patch pvc data -p '{"spec": {"resources": {"requests": {"storage": "256Mi"}}}}' >/dev/null
  eventually 600 is grown curl -fsS --max-time 60 "http://$address/size"
  eventually 300 is 256Mi field pvc/data .status.capacity.storage

  apply <<<'{"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": "monday"},
    "spec": {"source": {"persistentVolumeClaimName": "data"}}}'
  eventually 300 is true field volumesnapshot/monday .status.readyToUse
  claim restored 512Mi '{"dataSource": {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"}}'
  claim clone 256Mi '{"dataSource": {"kind": "PersistentVolumeClaim", "name": "data"}}'
  apply <<<'{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "xfs"}, "provisioner": "csi.hearth.internal",
    "parameters": {"csi.storage.k8s.io/fstype": "xfs"}}'
  claim xfs 320Mi '{"storageClassName": "xfs"}'
  claim block 16Mi '{"volumeMode": "Block"}'
  eventually 300 is Bound field pvc/clone .status.phase
  kubectl get pvc,volumesnapshot,service

  is node01 machine_of data
  kubectl delete pod web >/dev/null
  pod reader worker1 "for claim in data clone restored; do [ \$(cat /\$claim/note) = hello ]; done; $(has_mib /restored 400)
    echo raw | dd of=/block conv=fsync; [ \$(head -c 3 /block) = raw ]
    busybox grep ' /xfs xfs ' /proc/mounts; echo new >/xfs/note" data clone restored block xfs
  # The node plugin dies while it works on the first of these volumes.
  in_project vm exec worker1 --timeout 900 -- sh -c 'until grep -q csi.hearth.internal /proc/mounts; do sleep 1; done; pkill -KILL -x hearth-csi'
  eventually 900 is Succeeded field pod/reader .status.phase
  is node02 machine_of data
}

delete_workloads() {
  kubectl delete pod/reader service/web volumesnapshot/monday pvc/{data,restored,clone,block,xfs} --timeout 900s >/dev/null
  eventually 600 is '' kubectl get pv,volumeattachment,volumesnapshotcontent -o name
  is 0 count volume
  is 0 count load-balancer
}

# Puts one of Hearth's programs from its image into usr/local/bin of the downloads.
unpack() {
  local image=$DOWNLOADS/$1-0.0.0-dev-linux-amd64.oci.tar
  tar -xOf "$image" "$(tar -xOf "$image" manifest.json | jq -r '.[0].Layers[0]')" | tar -xz -C "$DOWNLOADS" "./usr/local/bin/$1"
}

run_csi_sanity() {
  unpack hearth-csi
  # shellcheck disable=SC2016
  in_project vm exec control --timeout 1800 -- sh -ec '
    export HEARTH_URL=$1 HEARTH_CA_CERTIFICATE=$2 HEARTH_PROJECT=k8s HEARTH_CLUSTER_NAME=sanity HEARTH_SERVICE_ACCOUNT=k8s/controllers
    curl -fsS -o /usr/local/bin/hearth-csi "$3"
    chmod +x /usr/local/bin/hearth-csi
    hearth-csi --controller --node --socket /run/sanity.sock >/var/log/sanity.log 2>&1 &
    trap "kill $!" EXIT
    csi-sanity --csi.endpoint /run/sanity.sock --csi.testvolumesize 67108864 --csi.testvolumeexpandsize 134217728 --ginkgo.no-color
  ' sh "$HEARTH_URL" "$(cat "$HEARTH_CA_FILE")" "http://$HOST:8000/usr/local/bin/hearth-csi" | tee sanity.log | tail -n 4
  is 0 count volume
}

routed_nodes() { kubectl get nodes -o json | jq '[.items[].status.conditions[]? | select(.reason == "RouteCreated")] | length'; }
allowed_ranges() { in_project -o json vm list | jq -c '[.[] | [.name, .nics[0].allowed_addresses[].address]] | sort'; }
requests() { grep -c 'Hearth request' hearth-cloud-controller.log; }
has_made_requests() { (($(requests) >= $1)); }
start_cloud_controller() {
  HEARTH_PROJECT=k8s HEARTH_CLUSTER_NAME=k8s HEARTH_POD_RANGE=10.244.0.0/16 start "$DOWNLOADS/usr/local/bin/hearth-cloud-controller" \
    --kubeconfig "$KUBECONFIG" --secure-port 0 --webhook-secure-port 0 --leader-elect=false -v 3
}
requests_in() { # seconds
  local before
  before=$(requests)
  sleep "$1"
  echo $(($(requests) - before))
}

# The nodes are stopped VMs without a kubelet. That is the worst case: Kubernetes asks about each of them every 5 s. The
# controller runs on this host, with an API key.
simulate_nodes() {
  local number per_minute
  in_project vm stop control --force >/dev/null
  in_project vm stop worker1 --force >/dev/null
  helm uninstall hearth --namespace kube-system >/dev/null
  in_project project quota update --vms 200 --cpus 200 >/dev/null
  for ((number = 1; number <= SIMULATED_NODES; number++)); do
    in_project vm create "idle$number" --image tiny --cpus 1 --memory 64MiB --network nodes --no-start >/dev/null
    echo "{\"apiVersion\": \"v1\", \"kind\": \"Node\", \"metadata\": {\"name\": \"idle$number\"},
      \"spec\": {\"taints\": [{\"key\": \"node.cloudprovider.kubernetes.io/uninitialized\", \"effect\": \"NoSchedule\"}]}}"
  done | kubectl create -f - >/dev/null

  unpack hearth-cloud-controller
  # It is killed three times, at different points of its work on the new nodes.
  for number in 1 3 5; do
    start_cloud_controller
    eventually 600 has_made_requests "$number"
    kill -KILL $!
  done
  start_cloud_controller
  eventually 900 is $((SIMULATED_NODES + 2)) routed_nodes
  is "$(kubectl get nodes -o json | jq -c '[.items[] | [.metadata.name, .spec.podCIDR]] | sort')" allowed_ranges
  per_minute=$(requests_in 60)
  echo "an idle controller of $((SIMULATED_NODES + 2)) nodes made $per_minute requests in a minute"
  ((per_minute <= 4))

  in_project vm delete idle1 --wait >/dev/null
  eventually 300 is '' kubectl get node idle1 --ignore-not-found -o name
  is $((SIMULATED_NODES + 1)) routed_nodes
}

check_manifests() {
  echo "kubernetes/manifests.yaml must be the output of: helm template hearth kubernetes/chart --namespace kube-system" >&2
  helm template hearth "$module/chart" --namespace kube-system | diff - "$module/manifests.yaml" >&2
  kubectl apply --dry-run=server -f "$DOWNLOADS/hearth-kubernetes-0.0.0-dev.yaml" >/dev/null
}

"$1"
