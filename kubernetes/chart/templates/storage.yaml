apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.hearth.internal
spec:
  attachRequired: true
  fsGroupPolicy: File
{{- range .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name }}
  annotations: { storageclass.kubernetes.io/is-default-class: {{ .default | default false | quote }} }
provisioner: csi.hearth.internal
parameters: {{ .parameters | default dict | toJson }}
reclaimPolicy: {{ .reclaimPolicy | default "Delete" }}
allowVolumeExpansion: true
{{- end }}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: hearth
  annotations: { snapshot.storage.kubernetes.io/is-default-class: "true" }
driver: csi.hearth.internal
deletionPolicy: Delete
{{- end }}
