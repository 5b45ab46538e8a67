---
# Source: hearth/templates/cloud-controller.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: hearth-cloud-controller
  namespace: kube-system
---
# Source: hearth/templates/csi-controller.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: hearth-csi-controller
  namespace: kube-system
---
# Source: hearth/templates/storage.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: hearth
  annotations: { storageclass.kubernetes.io/is-default-class: "true" }
provisioner: csi.hearth.internal
parameters: {"class":"local"}
reclaimPolicy: Delete
allowVolumeExpansion: true

---
# Source: hearth/templates/cloud-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: hearth-cloud-controller
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch, update, patch, delete] }
  - { apiGroups: [""], resources: [services], verbs: [get, list, watch, patch] }
  - { apiGroups: [""], resources: [nodes/status, services/status], verbs: [patch] }
  - { apiGroups: ["", events.k8s.io], resources: [events], verbs: [create, patch, update] }
---
# Source: hearth/templates/csi-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: hearth-csi-controller
rules:
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update, patch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  - { apiGroups: ["", events.k8s.io], resources: [events], verbs: [list, watch, create, patch, update] }
  - { apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch] }
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch] }
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotcontents], verbs: [get, list, watch, update, patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch] }
---
# Source: hearth/templates/cloud-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: hearth-cloud-controller
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: hearth-cloud-controller }
subjects:
  - { kind: ServiceAccount, name: hearth-cloud-controller, namespace: kube-system }
---
# Source: hearth/templates/csi-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: hearth-csi-controller
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: hearth-csi-controller }
subjects:
  - { kind: ServiceAccount, name: hearth-csi-controller, namespace: kube-system }
---
# Source: hearth/templates/common.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: hearth-leader-election
  namespace: kube-system
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update] }

---
# Source: hearth/templates/cloud-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: hearth-cloud-controller
  namespace: kube-system
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: hearth-leader-election }
subjects:
  - { kind: ServiceAccount, name: hearth-cloud-controller, namespace: kube-system }
---
# Source: hearth/templates/csi-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: hearth-csi-controller
  namespace: kube-system
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: hearth-leader-election }
subjects:
  - { kind: ServiceAccount, name: hearth-csi-controller, namespace: kube-system }
---
# Source: hearth/templates/csi-node.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: hearth-csi-node
  namespace: kube-system
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: hearth-csi-node }
  template:
    metadata:
      labels: { app.kubernetes.io/name: hearth-csi-node }
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # It asks the metadata service for the VM's ID.
      hostNetwork: true
      tolerations: [{ operator: Exists }]
      volumes:
        - { name: kubelet, hostPath: { path: /var/lib/kubelet, type: Directory } }
        - { name: devices, hostPath: { path: /dev, type: Directory } }
      containers:
        - name: driver
          image: localhost/hearth-csi:0.0.0-dev
          args:
            - --node
            - --socket=/var/lib/kubelet/plugins/csi.hearth.internal/csi.sock
            - --registration-socket=/var/lib/kubelet/plugins_registry/csi.hearth.internal-reg.sock
            - --max-volumes=12
          securityContext: { privileged: true }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
          volumeMounts:
            - { name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional }
            - { name: devices, mountPath: /dev }

---
# Source: hearth/templates/cloud-controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: hearth-cloud-controller
  namespace: kube-system
spec:
  replicas: 1
  selector:
    matchLabels: { app.kubernetes.io/name: hearth-cloud-controller }
  template:
    metadata:
      labels: { app.kubernetes.io/name: hearth-cloud-controller }
    spec:
      serviceAccountName: hearth-cloud-controller
      priorityClassName: system-cluster-critical
      # The metadata service answers only the VM's own address, and pods have no routes until the cloud controller runs.
      hostNetwork: true
      nodeSelector: {"node-role.kubernetes.io/control-plane":""}
      tolerations:
        - { key: node-role.kubernetes.io/control-plane, operator: Exists }
        - { key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists }
        - { key: node.kubernetes.io/network-unavailable, operator: Exists }
        - { key: node.kubernetes.io/not-ready, operator: Exists, effect: NoSchedule }
      securityContext: { runAsNonRoot: true, runAsUser: 65534, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: cloud-controller
          image: localhost/hearth-cloud-controller:0.0.0-dev
          args:
            - --secure-port=0
            - --webhook-secure-port=0
            - --leader-elect-resource-namespace=kube-system
          envFrom:
            - configMapRef: { name: hearth }
            - secretRef: { name: hearth, optional: true }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          resources: { requests: { cpu: 10m, memory: 32Mi } }

---
# Source: hearth/templates/csi-controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: hearth-csi-controller
  namespace: kube-system
spec:
  replicas: 1
  selector:
    matchLabels: { app.kubernetes.io/name: hearth-csi-controller }
  template:
    metadata:
      labels: { app.kubernetes.io/name: hearth-csi-controller }
    spec:
      serviceAccountName: hearth-csi-controller
      priorityClassName: system-cluster-critical
      # The metadata service answers only the VM's own address, and pods have no routes until the cloud controller runs.
      hostNetwork: true
      nodeSelector: {"node-role.kubernetes.io/control-plane":""}
      tolerations:
        - { key: node-role.kubernetes.io/control-plane, operator: Exists }
        - { key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists }
        - { key: node.kubernetes.io/network-unavailable, operator: Exists }
        - { key: node.kubernetes.io/not-ready, operator: Exists, effect: NoSchedule }
      securityContext: { runAsNonRoot: true, runAsUser: 65534, seccompProfile: { type: RuntimeDefault } }
      volumes:
        - { name: socket, emptyDir: {} }
      containers:
        - name: driver
          image: localhost/hearth-csi:0.0.0-dev
          args: [--controller]
          volumeMounts: [{ name: socket, mountPath: /run/csi }]
          envFrom:
            - configMapRef: { name: hearth }
            - secretRef: { name: hearth, optional: true }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
          args: ["--csi-address=/run/csi/csi.sock","--leader-election","--timeout=2m"]
          volumeMounts: [{ name: socket, mountPath: /run/csi }]
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
          args: ["--csi-address=/run/csi/csi.sock","--leader-election","--timeout=2m","--extra-create-metadata","--default-fstype=ext4"]
          volumeMounts: [{ name: socket, mountPath: /run/csi }]
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.0
          args: ["--csi-address=/run/csi/csi.sock","--leader-election","--timeout=2m","--handle-volume-inuse-error=false"]
          volumeMounts: [{ name: socket, mountPath: /run/csi }]
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
          args: ["--csi-address=/run/csi/csi.sock","--leader-election","--timeout=2m","--feature-gates=CSIVolumeGroupSnapshot=false"]
          volumeMounts: [{ name: socket, mountPath: /run/csi }]
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          resources: { requests: { cpu: 10m, memory: 32Mi } }

---
# Source: hearth/templates/storage.yaml
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.hearth.internal
spec:
  attachRequired: true
  fsGroupPolicy: File
