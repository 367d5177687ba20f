# Prometheus rules for Warren. They need only the gateways' metrics, scraped and evaluated at least every 30 seconds.
# The gateways decide every severity. Setup: docs/guides/monitoring.md.
groups:
  # One group, because each rule uses the results of those before it.
  - name: warren
    rules:
      - record: warren:gateways_ready
        expr: sum(warren_gateway_ready) or vector(0)

      # Gateways that their peers see, but Prometheus does not.
      - record: warren:gateways_unscraped
        expr: max(warren_gateway_peers) + 1 - count(warren_gateway_ready) > 0

      # Each group's worst state at any gateway. The value is as in the next rule.
      - record: warren:group_state
        expr: |
          topk by (group) (1, max by (group, state, severity, reason) (
            0 * warren_gateway_group_state{severity="critical"} + 3
            or 0 * warren_gateway_group_state{severity="warning"} + 1
            or 0 * warren_gateway_group_state{reason!="agents_elsewhere"}
          ))
          and on () warren:gateways_ready > 0

      # 0: info, 1: warning, 2: not reported, 3: critical. A group that disappears while all gateways report was deleted.
      - record: warren:group_severity
        expr: |
          max by (group) (warren:group_state)
          or 2 * group by (group) (
            warren_gateway_group_state
            or last_over_time(warren:group_severity[1m]) and on () (warren:gateways_ready == 0 or warren:gateways_unscraped)
          )

      - record: warren:condition
        expr: |
          group by (group, agent, resource, condition, severity) (
            warren_gateway_group_condition or warren_gateway_agent_condition or warren_gateway_resource_condition
          )

      # 0 while the whole group is down or no gateway is ready. Intended and unknown states have no samples.
      - record: warren:group_up
        expr: |
          0 * group by (group) (warren:group_state{group!="", state="down"})
          or group by (group) (warren:group_state{group!="", state=~"healthy|at_risk|degraded"})
          or 0 * last_over_time(warren:group_up[1m]) and on () warren:gateways_ready == 0

      # The same, but also 0 while any of the group's resources fails.
      - record: warren:group_available
        expr: label_replace(warren:group_up * (warren:group_severity != bool 3), "customer", "$1", "group", "(.+)/.+")

      - record: warren:customer_available
        expr: avg by (customer) (warren:group_available{customer!=""})

      # 1 while a resource fails although its group is up. Idle resources have no series while they work, so their
      # availability is that of warren:group_up, less this.
      - record: warren:resource_failing
        expr: |
          max by (group, resource) (warren_gateway_resource_state{severity="critical"} or 0 * warren_gateway_resource_state)
          * on (group) group_left () warren:group_up

      # Where an alert reads ALERTS, it keeps firing through missing data and short recoveries, so that it notifies once.
      - alert: WarrenNoGatewayReady
        expr: |
          warren:gateways_ready == 0
          or group(ALERTS{alertname="WarrenNoGatewayReady", alertstate="firing"})
            and min_over_time(warren:gateways_ready[1m]) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No gateway is ready
          description: Callers cannot reach any resource, or Prometheus cannot scrape any gateway.
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrennogatewayready

      - alert: WarrenGatewayCritical
        expr: |
          group by (condition) (
            warren_condition{scope="gateway", severity="critical"}
            or ALERTS{alertname="WarrenGatewayCritical", alertstate="firing"} and on () min_over_time(warren:gateways_ready[1m]) == 0
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A gateway reports {{ $labels.condition }}
          description: Callers fail now, or will at a known time. Run `warren gateways list`.
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengatewaycritical

      - alert: WarrenGatewayWarning
        expr: |
          group by (condition) (
            warren_condition{scope="gateway", severity="warning"}
            or ALERTS{alertname="WarrenGatewayWarning", alertstate="firing"} and on () min_over_time(warren:gateways_ready[1m]) == 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A gateway reports {{ $labels.condition }}
          description: Redundancy is lost, or changes are blocked. Run `warren gateways list`.
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengatewaywarning

      - alert: WarrenGatewayNotScraped
        expr: warren:gateways_unscraped
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus does not scrape every running gateway
          description: Groups that are connected only to the missing gateways are not monitored.
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengatewaynotscraped

      # The causes are in the description, because a changed label would page again.
      - alert: WarrenGroupCritical
        expr: |
          warren:group_severity == 3
          or max_over_time(warren:group_severity[1m]) >= 2
            and on (group) ALERTS{alertname="WarrenGroupCritical", alertstate="firing"}
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Sessions to {{ or $labels.group "a group" }} are failing
          description: &causes >-
            {{ range printf "warren:group_state{group=%q}" $labels.group | query -}}
            State: {{ .Labels.state }} ({{ .Labels.reason }}).{{ else }}State: not reported.{{ end }}
            {{- range printf "warren:condition{group=%q, severity!='info'}" $labels.group | query | sortByLabel "severity" }}
            {{ with or .Labels.resource .Labels.agent }}{{ . }}: {{ end }}{{ .Labels.condition }}.{{ end }}
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengroupcritical

      - alert: WarrenGroupWarning
        expr: |
          warren:group_severity == 1
          or max_over_time(warren:group_severity[1m]) >= 1
            and on (group) ALERTS{alertname="WarrenGroupWarning", alertstate="firing"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.group "A group" }} is at risk or degraded'
          description: *causes
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengroupwarning

      # Separate from WarrenGroupWarning, so that an old warning about one agent does not hide lost redundancy.
      - alert: WarrenGroupNeedsAttention
        expr: |
          group by (group) (
            warren:condition{severity="warning"} and on (group) warren:group_severity == 0
            or (last_over_time(warren:condition{severity="warning"}[1m]) or max_over_time(warren:group_severity[1m]) >= 2)
              and on (group) ALERTS{alertname="WarrenGroupNeedsAttention", alertstate="firing"}
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.group "A group" }} has a warning that does not affect its state'
          description: *causes
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengroupneedsattention

      - alert: WarrenNotificationsFailing
        expr: |
          max by (receiver) (max_over_time(warren_gateway_notifications_pending[1m])) > 0
          unless sum by (receiver) (increase(warren_gateway_notifications_total{result="sent"}[15m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Notifications do not reach {{ $labels.receiver }}
          description: Notifications are waiting, and none was delivered recently. Run `warren notifications list`.
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrennotificationsfailing

      - alert: WarrenLogEntriesDropped
        expr: |
          sum(
            increase(warren_gateway_audit_entries_dropped_total{reason!="rate_limited"}[15m])
            or increase(warren_gateway_access_log_entries_total{result!="written"}[15m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: A gateway dropped audit or access log entries
          description: Sessions continue, but the logs are incomplete.
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrenlogentriesdropped
