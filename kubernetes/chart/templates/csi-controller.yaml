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
{{ include "hearth.controller" (dict "name" "hearth-csi-controller" "root" .) }}
      volumes:
        - { name: socket, emptyDir: {} }
      containers:
        - name: driver
          image: {{ .Values.images.registry }}/hearth-csi:{{ .Chart.AppVersion }}
          args: [--controller]
          volumeMounts: [{ name: socket, mountPath: /run/csi }]
          {{- include "hearth.settings" . | nindent 10 }}
          {{- include "hearth.unprivileged" . | nindent 10 }}
        {{- $ownArgs := dict
          "provisioner" (list "--extra-create-metadata" "--default-fstype=ext4")
          "attacher" list
          "resizer" (list "--handle-volume-inuse-error=false")
          "snapshotter" (list "--feature-gates=CSIVolumeGroupSnapshot=false") }}
        {{- range $name, $args := $ownArgs }}
        - name: {{ $name }}
          image: {{ get $.Values.images $name }}
          args: {{ concat (list "--csi-address=/run/csi/csi.sock" "--leader-election" "--timeout=2m") $args | toJson }}
          volumeMounts: [{ name: socket, mountPath: /run/csi }]
          {{- include "hearth.unprivileged" . | nindent 10 }}
        {{- end }}
