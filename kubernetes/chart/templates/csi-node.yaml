{{- $kubelet := .Values.node.kubeletDir -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: hearth-csi-node
  namespace: {{ .Release.Namespace }}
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
        - { name: kubelet, hostPath: { path: {{ $kubelet }}, type: Directory } }
        - { name: devices, hostPath: { path: /dev, type: Directory } }
      containers:
        - name: driver
          image: {{ .Values.images.registry }}/hearth-csi:{{ .Chart.AppVersion }}
          args:
            - --node
            - --socket={{ $kubelet }}/plugins/csi.hearth.internal/csi.sock
            - --registration-socket={{ $kubelet }}/plugins_registry/csi.hearth.internal-reg.sock
            - --max-volumes={{ .Values.node.maxVolumes }}
          securityContext: { privileged: true }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
          volumeMounts:
            - { name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional }
            - { name: devices, mountPath: /dev }
