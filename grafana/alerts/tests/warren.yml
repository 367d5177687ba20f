# The expression `minutes` lists every alert that fires in a test, and for how long.
rule_files: [../warren.yml]
evaluation_interval: 30s
tests:
  - name: no gateway is scraped, and then none is ready
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: _x5 0x4 1x30}
    promql_expr_test:
      - expr: &minutes sum without (alertstate, severity) (count_over_time(ALERTS{alertstate="firing"}[1h])) / 2
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="WarrenNoGatewayReady"}', value: 10}

  - name: one page while the reason and the gateway change
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x40}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="down", severity="critical", reason="no_agents_serving"}', values: 1x9 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="healthy", severity="info", reason="ok"}', values: _x10 1x30}
      - {series: 'warren_gateway_group_state{instance="b", group="g", state="degraded", severity="critical", reason="resources_failing"}', values: _x10 1x9 stale}
      - {series: 'warren_gateway_resource_condition{group="g", resource="db", condition="target_down", severity="critical"}', values: _x10 1x9 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="WarrenGroupCritical", group="g"}', value: 19}
    alert_rule_test:
      - alertname: WarrenGroupCritical
        eval_time: 15m
        exp_alerts:
          - exp_labels: {group: g, severity: critical}
            exp_annotations:
              summary: Sessions to g are failing
              description: 'State: degraded (resources_failing). db: target_down.'
              runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengroupcritical

  - name: group alerts outlast a gateway outage, and resolve when the groups are deleted
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x19 stale _x9 1x10}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="down", severity="critical", reason="no_agents_serving"}', values: 1x19 stale _x9 1x4 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="h", state="at_risk", severity="warning", reason="one_agent_serving"}', values: 1x19 stale _x9 1x4 stale}
      - {series: 'warren_gateway_agent_condition{group="h", agent="x", condition="no_tunnel", severity="warning"}', values: 1x19 stale _x9 1x4 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="i", state="healthy", severity="info", reason="ok"}', values: 1x19 stale _x9 1x4 stale}
      - {series: 'warren_gateway_agent_condition{group="i", agent="x", condition="cloned", severity="warning"}', values: 1x19 stale _x9 1x4 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="pending", state="down", severity="critical", reason="no_agents_serving"}', values: _x19 1 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="WarrenNoGatewayReady"}', value: 10}
          - {labels: '{alertname="WarrenGroupCritical", group="g"}', value: 34}
          - {labels: '{alertname="WarrenGroupWarning", group="h"}', value: 31}
          - {labels: '{alertname="WarrenGroupNeedsAttention", group="i"}', value: 21}

  - name: a page outlasts an unknown state
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x40}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="down", severity="critical", reason="no_agents_serving"}', values: 1x9 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="unknown", severity="info", reason="agents_elsewhere"}', values: _x10 1x9 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="WarrenGroupCritical", group="g"}', value: 19}

  - name: a page outlasts failed scrapes of its only gateway
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x40}
      - {series: 'warren_gateway_ready{instance="b"}', values: 1x19 stale _x9 1x10}
      - {series: 'warren_gateway_peers{instance="a"}', values: 1x40}
      - {series: 'warren_gateway_group_state{instance="b", group="g", state="down", severity="critical", reason="no_agents_serving"}', values: 1x19 stale _x9 1x4 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="WarrenGroupCritical", group="g"}', value: 34}
          - {labels: '{alertname="WarrenGatewayNotScraped"}', value: 5}

  - name: a pause and short restarts are quiet
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x9 0 1x30}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="paused", severity="info", reason="paused"}', values: 1x40}
      - {series: 'warren_gateway_group_state{instance="a", group="h", state="at_risk", severity="warning", reason="one_agent_serving"}', values: 1x3 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="i", state="down", severity="critical", reason="no_agents_serving"}', values: 1 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 40m
        exp_samples: []

  - name: without group labels, the worst group alerts
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x40}
      - {series: 'warren_gateway_group_state{instance="a", state="healthy", severity="info", reason="ok"}', values: 490x40}
      - {series: 'warren_gateway_group_state{instance="a", state="down", severity="critical", reason="no_agents_serving"}', values: 7x9 stale}
      - {series: 'warren_gateway_group_state{instance="a", state="at_risk", severity="warning", reason="one_agent_serving"}', values: 3x19 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="WarrenGroupCritical"}', value: 9}
          - {labels: '{alertname="WarrenGroupWarning"}', value: 6}
      - expr: warren:group_available
        eval_time: 40m
        exp_samples: []

  - name: one alert for each gateway condition
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x40}
      - {series: 'warren_condition{instance="a", scope="gateway", condition="x", severity="warning"}', values: 1x9 stale}
      - {series: 'warren_condition{instance="b", scope="gateway", condition="x", severity="warning"}', values: 1x9 stale}
      - {series: 'warren_condition{instance="a", scope="gateway", condition="y", severity="critical"}', values: 1x9 stale}
      - {series: 'warren_condition{instance="c", scope="agent", condition="z", severity="warning"}', values: 1x9 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="WarrenGatewayWarning", condition="x"}', value: 5}
          - {labels: '{alertname="WarrenGatewayCritical", condition="y"}', value: 8}

  - name: failed deliveries and lost log entries
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x40}
      - {series: 'warren_gateway_notifications_pending{receiver="broken"}', values: 1x19 0x20}
      - {series: 'warren_gateway_notifications_pending{receiver="busy"}', values: 1x19 0x20}
      - {series: 'warren_gateway_notifications_total{receiver="busy", result="sent"}', values: 0+1x40}
      - {series: 'warren_gateway_access_log_entries_total{result="failed"}', values: 0 1x40}
      - {series: 'warren_gateway_audit_entries_dropped_total{reason="rate_limited"}', values: 0+1x40}
    promql_expr_test:
      - expr: *minutes
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="WarrenNotificationsFailing", receiver="broken"}', value: 5.5}
          - {labels: '{alertname="WarrenLogEntriesDropped"}', value: 14.5}

  - name: availability with 10 minutes of a failing resource, and 10 without a gateway
    interval: 1m
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x30 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="acme/g", state="healthy", severity="info", reason="ok"}', values: 1x20 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="acme/g", state="degraded", severity="critical", reason="resources_failing"}', values: _x21 1x9 stale}
      - {series: 'warren_gateway_resource_state{group="acme/g", resource="db", severity="critical"}', values: _x21 1x9 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="acme/h", state="healthy", severity="info", reason="ok"}', values: 1x30 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="acme/paused", state="paused", severity="info", reason="paused"}', values: 1x30 stale}
    promql_expr_test:
      - expr: round(100 * avg_over_time(warren:group_available[1h]))
        eval_time: 40m
        exp_samples:
          - {labels: '{customer="acme", group="acme/g"}', value: 52}
          - {labels: '{customer="acme", group="acme/h"}', value: 77}
      - expr: round(100 * avg_over_time(warren:customer_available[1h]))
        eval_time: 40m
        exp_samples:
          - {labels: '{customer="acme"}', value: 64}
      - expr: sum_over_time(warren:resource_failing[1h]) / 2
        eval_time: 40m
        exp_samples:
          - {labels: '{group="acme/g", resource="db"}', value: 10}
