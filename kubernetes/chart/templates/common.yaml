{{- with .Values.hearth }}
{{- if or .url .project .clusterName -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: hearth
  namespace: {{ $.Release.Namespace }}
data:
  HEARTH_URL: {{ required "hearth.url is not set" .url | quote }}
  HEARTH_CA_CERTIFICATE: {{ quote .caCertificate }}
  HEARTH_PROJECT: {{ required "hearth.project is not set" .project | quote }}
  HEARTH_CLUSTER_NAME: {{ required "hearth.clusterName is not set" .clusterName | quote }}
  HEARTH_SERVICE_ACCOUNT: {{ quote .serviceAccount }}
  HEARTH_POD_RANGE: {{ quote .podRange }}
---
{{ end }}
{{- end -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: hearth-leader-election
  namespace: {{ .Release.Namespace }}
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update] }
