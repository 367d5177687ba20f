# The expression `minutes` lists every alert that fires in a test, and for how long.
rule_files: [../warren.yml]
evaluation_interval: 15s
tests:
  - name: no gateway is scraped, and then none is ready
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: _x10 0x9 1x40}
    promql_expr_test:
      - expr: &minutes sum without (alertstate, severity) (count_over_time(ALERTS{alertstate="firing"}[1h])) / 4
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenNoGatewayReady"}', value: 10}

  - name: one page for a resource while its reason changes, with its labels and a text to act on
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_group_state{instance="a", group="acme/g", state="healthy", severity="info", reason="ok"}', values: 1x60}
      - {series: 'warren_gateway_resource_state{instance="a", customer="acme", group="acme/g", resource="db", plan="gold", target="db:5432", state="down", severity="critical", reason="sessions_failing"}', values: 1x9 stale}
      - {series: 'warren_gateway_resource_state{instance="b", customer="acme", group="acme/g", resource="db", plan="gold", target="db:5432", state="down", severity="critical", reason="health_checks_failing"}', values: _x10 1x9 stale}
      - {series: 'warren_gateway_resource_condition{group="acme/g", resource="db", condition="target_down", severity="critical", detail="refused"}', values: 1x19 stale}
      - {series: 'warren_gateway_condition_info{condition="target_down", summary="target is unreachable", advice="start it", command="warren resources test {resource} --group {group}"}', values: 1x19 stale}
      - {series: 'warren_gateway_console_info{url="https://gateway/console/"}', values: 1x60}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenResourceDown", customer="acme", group="acme/g", resource="db", plan="gold"}', value: 9}
    alert_rule_test:
      - alertname: WarrenResourceDown
        eval_time: 8m
        exp_alerts:
          - exp_labels: {customer: acme, group: acme/g, resource: db, plan: gold, severity: critical}
            exp_annotations:
              summary: db of acme/g is down
              description: >-
                Callers cannot use the resource, although the site's agents are connected. Target: db:5432.
                Cause: target is unreachable: refused. Likely fix: start it (run `warren resources test db --group acme/g`).
              console_url: https://gateway/console/#/groups/acme%2Fg/resources/db
              runbook_url: https://docs.example.com/warren/reference/alerts.html#warrenresourcedown

  - name: a fault that comes and goes pages once, but a restart, an unfinished setup and an opt-out do not
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="healthy", severity="info", reason="ok"}', values: 1x60}
      - {series: 'warren_gateway_resource_state{instance="a", group="g", resource="flapping", state="down", severity="critical", reason="sessions_failing"}', values: 1 stale _x4 1 stale _x4 1 stale _x4 1 stale _x4 1 stale _x4 1 stale _x4 1 stale _x4 1 stale _x4 1 stale _x4 1 stale _x4}
      - {series: 'warren_gateway_resource_state{instance="a", group="g", resource="restart", state="down", severity="critical", reason="sessions_failing"}', values: 1x2 stale}
      - {series: 'warren_gateway_resource_state{instance="a", group="g", resource="new", state="down", severity="warning", reason="never_worked"}', values: 1x60}
      - {series: 'warren_gateway_resource_state{instance="a", group="g", resource="test", alerts="none", state="down", severity="critical", reason="sessions_failing"}', values: 1x60}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenResourceDown", group="g", resource="flapping"}', value: 12.25}
          - {labels: '{alertname="WarrenResourceWarning", group="g", resource="new"}', value: 15.25}

  - name: each worse outage of a site raises its own alert, and the earlier ones stay
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="at_risk", severity="warning", reason="one_agent_serving", site="at_risk"}', values: 1x13 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="degraded", severity="warning", reason="no_quorum", site="degraded"}', values: _x14 1x13 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="down", severity="critical", reason="no_agents_serving", site="down"}', values: _x28 1x11 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="healthy", severity="info", reason="ok"}', values: _x40 1x20}
      - {series: 'warren_gateway_resource_state{instance="a", group="g", resource="db", state="down", severity="critical", reason="sessions_failing"}', values: 1x27 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenResourceDown", group="g", resource="db"}', value: 19}
          - {labels: '{alertname="WarrenSiteAtRisk", group="g"}', value: 16}
          - {labels: '{alertname="WarrenSiteDegraded", group="g"}', value: 9}
          - {labels: '{alertname="WarrenSiteDown", group="g"}', value: 5}

  - name: a hiccup after the repair does not raise a warning again
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x90}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="at_risk", severity="warning", reason="one_agent_serving", site="at_risk"}', values: &hiccup 1x39 stale _x7 1 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="h", state="degraded", severity="warning", reason="no_quorum", site="degraded"}', values: *hiccup}
      - {series: 'warren_gateway_group_state{instance="a", group="i", state="healthy", severity="info", reason="ok"}', values: 1x90}
      - {series: 'warren_gateway_agent_condition{group="i", agent="x", condition="disk_low", severity="warning"}', values: *hiccup}
      - {series: 'warren_gateway_resource_state{instance="a", group="i", resource="db", state="degraded", severity="warning", reason="some_sessions_failing"}', values: *hiccup}
    promql_expr_test:
      - expr: *minutes
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="WarrenSiteAtRisk", group="g"}', value: 16}
          - {labels: '{alertname="WarrenSiteDegraded", group="h"}', value: 16}
          - {labels: '{alertname="WarrenSiteNeedsAttention", group="i"}', value: 6}
          - {labels: '{alertname="WarrenResourceWarning", group="i", resource="db"}', value: 6}

  - name: a problem that comes and goes raises its warning once
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x90}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="at_risk", severity="warning", reason="one_agent_serving", site="at_risk"}', values: &flapping 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="h", state="degraded", severity="warning", reason="no_quorum", site="degraded"}', values: *flapping}
      - {series: 'warren_gateway_group_state{instance="a", group="i", state="healthy", severity="info", reason="ok"}', values: 1x90}
      - {series: 'warren_gateway_agent_condition{group="i", agent="x", condition="disk_low", severity="warning"}', values: *flapping}
      - {series: 'warren_gateway_resource_state{instance="a", group="i", resource="db", state="degraded", severity="warning", reason="some_sessions_failing"}', values: *flapping}
    promql_expr_test:
      - expr: *minutes
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="WarrenSiteAtRisk", group="g"}', value: 37.75}
          - {labels: '{alertname="WarrenSiteDegraded", group="h"}', value: 37.75}
          - {labels: '{alertname="WarrenSiteNeedsAttention", group="i"}', value: 22.75}
          - {labels: '{alertname="WarrenResourceWarning", group="i", resource="db"}', value: 22.75}

  - name: alerts outlast an outage of the gateways, and resolve when the groups are deleted
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x35 stale _x9 1x14}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="down", severity="critical", reason="no_agents_serving", site="down"}', values: 1x35 stale _x9 1x3 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="h", state="healthy", severity="info", reason="ok"}', values: 1x35 stale _x9 1x3 stale}
      - {series: 'warren_gateway_agent_condition{group="h", agent="x", condition="cloned", severity="warning"}', values: 1x35 stale _x9 1x3 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="brief", state="down", severity="critical", reason="no_agents_serving", site="down"}', values: _x35 1 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenNoGatewayReady"}', value: 5}
          - {labels: '{alertname="WarrenSiteDown", group="g"}', value: 24}
          - {labels: '{alertname="WarrenSiteNeedsAttention", group="h"}', value: 11}

  - name: a page outlasts an unknown state
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="down", severity="critical", reason="no_agents_serving", site="down"}', values: 1x9 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="unknown", severity="info", reason="agents_elsewhere"}', values: _x10 1x9 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenSiteDown", group="g"}', value: 9}

  - name: without the store, a site is down if no gateway has a tunnel to it
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="unknown", severity="info", reason="agents_elsewhere"}', values: 1x60}
      - {series: 'warren_gateway_tunnels{instance="a", group="g"}', values: 0x60}
      - {series: 'warren_gateway_group_state{instance="b", group="g", state="healthy", severity="info", reason="ok"}', values: 1x39 stale}
      - {series: 'warren_gateway_tunnels{instance="b", group="g"}', values: 1x39 0x20}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenSiteDown", group="g"}', value: 8.25}

  - name: a page outlasts failed scrapes of its only gateway
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_ready{instance="b"}', values: 1x19 stale _x19 1x20}
      - {series: 'warren_gateway_peers{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_group_state{instance="b", group="g", state="down", severity="critical", reason="no_agents_serving", site="down"}', values: 1x19 stale _x19 1x4 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenSiteDown", group="g"}', value: 21.5}
          - {labels: '{alertname="WarrenGatewayNotScraped"}', value: 6}

  - name: a pause and short restarts are quiet
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x9 0 1x50}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="paused", severity="info", reason="paused"}', values: 1x60}
      - {series: 'warren_gateway_group_state{instance="a", group="h", state="at_risk", severity="warning", reason="one_agent_serving", site="at_risk"}', values: 1x7 stale}
      - {series: 'warren_gateway_group_state{instance="a", group="i", state="down", severity="critical", reason="no_agents_serving", site="down"}', values: 1x2 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples: []

  - name: without group labels, the worst group alerts
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_group_state{instance="a", state="healthy", severity="info", reason="ok"}', values: 490x60}
      - {series: 'warren_gateway_group_state{instance="a", state="down", severity="critical", reason="no_agents_serving", site="down"}', values: 7x19 stale}
      - {series: 'warren_gateway_group_state{instance="a", state="at_risk", severity="warning", reason="one_agent_serving", site="at_risk"}', values: 3x39 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenSiteDown"}', value: 9}
          - {labels: '{alertname="WarrenSiteAtRisk"}', value: 6}

  - name: one alert for the store, and one for each other condition of the gateways
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_ready{instance="draining"}', values: 0x60}
      - {series: 'warren_gateway_condition{instance="a", condition="store_stalled", severity="critical"}', values: 1x9 stale}
      - {series: 'warren_gateway_condition{instance="a", condition="store_unreachable", severity="critical"}', values: _x10 1x9 stale}
      - {series: 'warren_gateway_condition{instance="draining", condition="store_unreachable", severity="critical"}', values: 1x60}
      - {series: 'warren_gateway_condition{instance="a", condition="x", severity="warning"}', values: 1x19 stale}
      - {series: 'warren_gateway_condition{instance="b", condition="x", severity="warning"}', values: 1x19 stale}
      - {series: 'warren_gateway_condition{instance="a", condition="leases_failing", severity="critical"}', values: 1x19 stale}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenStoreUnavailable"}', value: 9}
          - {labels: '{alertname="WarrenGatewayWarning", condition="x"}', value: 5.75}
          - {labels: '{alertname="WarrenGatewayCritical", condition="leases_failing"}', value: 13}

  - name: counters warn of a resource that has stopped serving, but not of errors among successes, one burst, port checks or a one-way protocol
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_group_state{instance="a", group="g", state="healthy", severity="info", reason="ok"}', values: 1x60}
      - {series: 'warren_gateway_resource_sessions_total{instance="a", group="g", resource="frozen", outcome="opened"}', values: 0+10x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="frozen", class="success"}', values: 0+10x10 100x29 110+10x20}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="frozen", class="unused"}', values: 0x60}
      - {series: 'warren_gateway_resource_sessions_total{instance="a", group="g", resource="soap", outcome="opened"}', values: 0+30x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="soap", class="success"}', values: 0+20x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="soap", class="unused"}', values: 0x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="soap", class="server_error"}', values: 0+10x60}
      - {series: 'warren_gateway_resource_sessions_total{instance="a", group="g", resource="burst", outcome="opened"}', values: 1x9 21x50}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="burst", class="success"}', values: 1x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="burst", class="unused"}', values: 0x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="burst", class="server_error"}', values: 0x9 20x50}
      - {series: 'warren_gateway_resource_sessions_total{instance="a", group="g", resource="probed", outcome="opened"}', values: 1+6x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="probed", class="success"}', values: 1x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="probed", class="unused"}', values: 0+6x60}
      - {series: 'warren_gateway_resource_sessions_total{instance="a", group="g", resource="syslog", outcome="opened"}', values: 0+10x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="syslog", class="success"}', values: 0x60}
      - {series: 'warren_gateway_resource_responses_total{instance="a", group="g", resource="syslog", class="unused"}', values: 0x60}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenResourceErrors", group="g", resource="frozen"}', value: 11.25}

  - name: a token that was in use warns until it is rotated, also after a restart
    interval: 30s
    input_series:
      - {series: 'warren_gateway_ready{instance="a"}', values: 1x60}
      - {series: 'warren_gateway_token_expiry_timestamp_seconds{kind="caller", name="etl", in_use="true"}', values: 9000x9 stale}
      - {series: 'warren_gateway_token_expiry_timestamp_seconds{kind="caller", name="etl", in_use="false"}', values: _x11 9000x8 stale}
      - {series: 'warren_gateway_token_expiry_timestamp_seconds{kind="user", name="unused", in_use="false"}', values: 9000x60}
    promql_expr_test:
      - expr: *minutes
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WarrenTokenExpiring", kind="caller", name="etl"}', value: 10.75}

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
          - {labels: '{alertname="WarrenNotificationsFailing", receiver="broken"}', value: 5.25}
          - {labels: '{alertname="WarrenLogEntriesDropped"}', value: 14.25}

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
          - {labels: '{customer="acme"}', value: 65}
      - expr: sum_over_time(warren:resource_failing[1h]) / 4
        eval_time: 40m
        exp_samples:
          - {labels: '{group="acme/g", resource="db"}', value: 10}
