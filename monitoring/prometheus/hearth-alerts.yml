# Alert rules for a Hearth cluster. See docs/guides/monitoring.md.
groups:
  - name: hearth
    rules:
      - alert: HearthCritical
        expr: max by (check, node) (hearth_health_findings{severity="critical"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.check }}{{ with $labels.node }} on {{ . }}{{ end }}"
          description: "`hearth doctor` shows the cause and the fix."
      - alert: HearthWarning
        expr: max by (check, node) (hearth_health_findings{severity="warning"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.check }}{{ with $labels.node }} on {{ . }}{{ end }}"
          description: "`hearth doctor` shows the cause and the fix."
      - alert: HearthUnreachable
        expr: absent(hearth_machine_up)
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "No control-plane node reports the cluster's health"
          description: "Run `hearth doctor` on a node. If the cluster is healthy, check Prometheus's API key and CA file."
      - alert: HearthProcessDown
        expr: up{job="hearth", role!="health"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.process }} on {{ $labels.node }} cannot be scraped"
          description: "See `hearth logs {{ $labels.process }} --node {{ $labels.node }}`."
      - alert: HearthProcessRestarting
        expr: changes(process_start_time_seconds{job="hearth"}[30m]) >= 3
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.process }} on {{ $labels.node }} keeps restarting"
          description: "See `hearth logs {{ $labels.process }} --node {{ $labels.node }}`."
      - alert: HearthDiskFillingUp
        expr: |
          max by (node, path) (
            predict_linear(hearth_filesystem_available_bytes[6h], 86400) < 0
            and hearth_filesystem_available_bytes / hearth_filesystem_size_bytes < 0.25
          )
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.path }} on {{ $labels.node }} will be full within a day"
          description: "Delete VMs, volumes, snapshots or images, or enlarge the file system."
      - alert: HearthNodeMemoryHigh
        expr: hearth_node_memory_used_bytes / hearth_node_memory_size_bytes > 0.95
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} uses {{ $value | humanizePercentage }} of its memory"
          description: "Move VMs to other nodes with `hearth vm migrate`."
      - alert: HearthChainfireSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="hearth"}[5m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Log syncs of {{ $labels.process }} take {{ $value | humanizeDuration }}"
          description: "Every change waits for them. Give Chainfire a disk that guests do not use."
      - alert: HearthChainfireLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job="hearth"}[15m]) > 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.process }} sees frequent leader changes"
          description: "Check the network between the control-plane nodes, and their disks and CPU load."
      - alert: HearthApiErrors
        expr: |
          sum by (service) (rate(api_requests_total{job="hearth", code=~"5.."}[5m]))
            / sum by (service) (rate(api_requests_total{job="hearth"}[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.service }} fail"
          description: "See `hearth logs {{ $labels.service }}`."
      - alert: HearthDnsErrors
        expr: |
          sum by (node) (rate(flashdns_queries_total{rcode="SERVFAIL"}[5m]))
            / sum by (node) (rate(flashdns_queries_total[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the DNS queries on {{ $labels.node }} fail"
          description: "Check the upstream resolvers, and `hearth logs flashdns`."
