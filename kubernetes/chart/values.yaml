# Without `url`, the chart does not create the ConfigMap `hearth`, and you do.
hearth:
  # The API address, such as https://10.0.0.100:8440.
  url: ""
  # The CA as PEM text. Default: the public CAs.
  caCertificate: ""
  # The project of the cluster's VMs.
  project: ""
  # Marks this cluster's volumes and load balancers. It must be unique in the project, and must not change.
  clusterName: ""
  # PROJECT/NAME of the account to which the controllers' VMs are linked. Leave it empty to use the key HEARTH_API_KEY of
  # the Secret `hearth`.
  serviceAccount: ""
  # The range of all pods, such as 10.244.0.0/16. Leave it empty if the network plugin has an overlay.
  podRange: ""

images:
  # Where you have pushed the release's two images. `localhost` means that they are imported on each node.
  registry: localhost
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.0
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0

controllers:
  # They elect a leader.
  replicas: 1
  nodeSelector:
    node-role.kubernetes.io/control-plane: ""

node:
  kubeletDir: /var/lib/kubelet
  # A VM has ports for 12 hot-plugged volumes and secondary NICs together.
  maxVolumes: 12

storageClasses:
  - name: hearth
    default: true
    parameters:
      class: local
