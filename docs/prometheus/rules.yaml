# Prometheus alerting rules. `severity: page` needs immediate attention; `severity: ticket` can wait for working hours.
groups:
  - name: rmctl
    rules:
      - alert: RmctlServerNotReady
        expr: rm_ready == 0 or absent(rm_ready)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The rmctl server is down or not ready. Jobs keep running, but none are started or replaced.
          command: rmctl server status
      - alert: RmctlServerProblem
        expr: rm_server_problem > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The rmctl server has a problem with its disk, database or clock: {{ $labels.reason }}"
          command: rmctl doctor
      - alert: RmctlServerLost
        expr: max(rm_servers_lost) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Lost servers, which have neither returned nor been removed: {{ $value }}"
          command: rmctl get servers
      - alert: RmctlBundleUnavailable
        expr: sum by (instance) (rm_resources{condition="Available", status="False"}) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "Bundles with no running replica: {{ $value }}"
          command: rmctl get bundles -A
      - alert: RmctlRemediationHeld
        expr: sum by (instance) (rm_resources{condition="RemediationHeld", status="True"}) > 0
        labels: {severity: page}
        annotations:
          summary: Many nodes in a pool are not responding, so rescheduling of their jobs is suspended.
          command: rmctl get pools
      - alert: RmctlPoolWouldNotSurvive
        expr: rm_pool_survives == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Pool {{ $labels.pool }} would not survive a loss that it promises to."
          command: rmctl why pool/{{ $labels.pool }}
      - alert: RmctlStalled
        expr: sum by (instance, kind) (rm_resources{condition="Stalled", status="True"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Stalled {{ $labels.kind }} resources that need intervention: {{ $value }}"
          command: rmctl get {{ $labels.kind }} -A
      - alert: RmctlNoCapacity
        expr: sum by (instance, kind) (rm_resources{condition="Unschedulable", status="True"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Unschedulable {{ $labels.kind }} resources: {{ $value }}"
          command: rmctl get {{ $labels.kind }} -A
      - alert: RmctlNodeLost
        expr: increase(rm_nodes_lost_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: A node stopped responding and was declared lost.
          command: rmctl get nodes
      - alert: RmctlSparesMissing
        expr: sum by (instance) (rm_resources{kind="spare-pool", condition="Ready", reason="Underflow"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Pools below their hot spare target: {{ $value }}"
          command: rmctl get spare-pools
      - alert: RmctlResilienceDegraded
        expr: sum by (instance) (rm_resources{condition="ResilienceDegraded", status="True"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Bundles with degraded resilience: {{ $value }}"
          command: rmctl get bundles -A
      - alert: RmctlEffectUnknown
        expr: sum by (instance) (rm_effects_open{state="indeterminate"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Effects with an unknown outcome: {{ $value }}"
          command: rmctl get effects
      - alert: RmctlBackupMissing
        expr: time() - rm_last_backup_seconds > 93600
        labels: {severity: ticket}
        annotations:
          summary: No verified backup has been made in the last 26 hours.
          command: rmctl backup FILE
      - alert: RmctlQueueLate
        expr: rm_queue_oldest_due_seconds > 60
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The server's work queue is more than a minute behind.
          command: rmctl doctor
      - alert: RmctlAlertsNotDelivered
        expr: increase(rm_alerts_failed_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: Alert notifications could not be delivered.
          command: rmctl get alerts -A
