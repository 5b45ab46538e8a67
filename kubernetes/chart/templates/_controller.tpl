{{/* The start of a controller's Deployment, up to its containers. Takes `name` and `root`. */}}
{{- define "hearth.controller" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .name }} }
subjects:
  - { kind: ServiceAccount, name: {{ .name }}, namespace: {{ .root.Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: hearth-leader-election }
subjects:
  - { kind: ServiceAccount, name: {{ .name }}, namespace: {{ .root.Release.Namespace }} }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace }}
spec:
  replicas: {{ .root.Values.controllers.replicas }}
  selector:
    matchLabels: { app.kubernetes.io/name: {{ .name }} }
  template:
    metadata:
      labels: { app.kubernetes.io/name: {{ .name }} }
      {{- if .root.Values.hearth.url }}
      annotations: { checksum/config: {{ toJson .root.Values.hearth | sha256sum | quote }} }
      {{- end }}
    spec:
      serviceAccountName: {{ .name }}
      priorityClassName: system-cluster-critical
      # The metadata service answers only the VM's own address, and pods have no routes until the cloud controller runs.
      hostNetwork: true
      nodeSelector: {{ toJson .root.Values.controllers.nodeSelector }}
      tolerations:
        - { key: node-role.kubernetes.io/control-plane, operator: Exists }
        - { key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists }
        - { key: node.kubernetes.io/network-unavailable, operator: Exists }
        - { key: node.kubernetes.io/not-ready, operator: Exists, effect: NoSchedule }
      securityContext: { runAsNonRoot: true, runAsUser: 65534, seccompProfile: { type: RuntimeDefault } }
{{- end }}

{{- define "hearth.unprivileged" -}}
securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
resources: { requests: { cpu: 10m, memory: 32Mi } }
{{- end }}

{{- define "hearth.settings" -}}
envFrom:
  - configMapRef: { name: hearth }
  - secretRef: { name: hearth, optional: true }
{{- end }}
