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
{{ include "hearth.controller" (dict "name" "hearth-cloud-controller" "root" .) }}
      containers:
        - name: cloud-controller
          image: {{ .Values.images.registry }}/hearth-cloud-controller:{{ .Chart.AppVersion }}
          args:
            - --secure-port=0
            - --webhook-secure-port=0
            - --leader-elect-resource-namespace={{ .Release.Namespace }}
          {{- include "hearth.settings" . | nindent 10 }}
          {{- include "hearth.unprivileged" . | nindent 10 }}
