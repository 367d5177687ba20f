# Alerts that follow from conditions. Each condition lasts 15 minutes.
rule_files: [../warren.yml]
evaluation_interval: 30s
tests:
  # A dead agent is not hidden by its namesake.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="a", id="old"}', values: '0x29 stale'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="a", id="new"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="WarrenAgentNotResponding", id="old"}', value: 1}
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # A resource that is served from a fallback target is not unreachable.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_resource_condition{job="warren-gateway", instance="gw", group="site", resource="db", condition="some_targets_down", severity="warning"}', values: '1x29'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="active"}', values: '3x29'}
    promql_expr_test:
      - expr: ALERTS{alertname="WarrenResourceUnreachable"}
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, resource, condition) (ALERTS{alertname="WarrenResourceDegraded", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="WarrenResourceDegraded", resource="db", condition="some_targets_down"}', value: 1}
  # One gateway that cannot bind a port is enough.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_resource_condition{job="warren-gateway", instance="gw-2", group="site", resource="db", condition="port_unavailable", severity="critical"}', values: '1x29 stale'}
      - {series: 'warren_condition{job="warren-gateway", instance="gw-2", scope="gateway", condition="resource_ports_unavailable", severity="warning"}', values: '1x29 stale'}
    promql_expr_test:
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="WarrenResourcePortUnavailable", resource="db"}', value: 1}
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # Both gateways cannot serve one resource. The other resource works through the second gateway.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-1", group="site", status="active"}', values: '1x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-2", group="site", status="active"}', values: '1x60'}
      - {series: 'warren_gateway_resource_condition{job="warren-gateway", instance="gw-1", group="site", resource="db", condition="no_selected_agent", severity="critical"}', values: '1x29 stale'}
      - {series: 'warren_gateway_resource_condition{job="warren-gateway", instance="gw-2", group="site", resource="db", condition="no_selected_agent", severity="critical"}', values: '1x29 stale'}
      - {series: 'warren_gateway_resource_condition{job="warren-gateway", instance="gw-1", group="site", resource="web", condition="no_selected_agent", severity="critical"}', values: '1x29 stale'}
    promql_expr_test:
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="WarrenResourceUnreachable", resource="db", condition="no_selected_agent"}', value: 1}
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # One agent cannot join, one has a full disk, and one only uses the relay.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agent_condition{job="warren-gateway", instance="gw", group="site", agent="a", id="1", condition="not_joined", severity="critical"}', values: '1x29 stale'}
      - {series: 'warren_gateway_agent_condition{job="warren-gateway", instance="gw", group="site", agent="a", id="2", condition="disk_unwritable", severity="warning"}', values: '1x29 stale'}
      - {series: 'warren_gateway_agent_condition{job="warren-gateway", instance="gw", group="site", agent="a", id="3", condition="peer_relayed", severity="info"}', values: '1x29 stale'}
    promql_expr_test:
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="WarrenAgentNotJoined", id="1", condition="not_joined"}', value: 1}
          - {labels: '{alertname="WarrenAgentDegraded", id="2", condition="disk_unwritable"}', value: 1}
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # The gateway reports on a group whose agents are not scraped.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_group_condition{job="warren-gateway", instance="gw", group="site", condition="no_quorum", severity="warning"}', values: '1x29 stale'}
      - {series: 'warren_gateway_group_condition{job="warren-gateway", instance="gw", group="site", condition="config_rolled_back", severity="warning"}', values: '1x29 stale'}
    promql_expr_test:
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="WarrenGroupNoQuorum"}', value: 1}
          - {labels: '{alertname="WarrenGroupDegraded", condition="config_rolled_back"}', value: 1}
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # A gateway has lost its store, and an agent cannot enroll.
  - interval: 30s
    input_series:
      - {series: 'warren_condition{job="warren-gateway", instance="gw", scope="gateway", condition="store_unreachable", severity="warning"}', values: '1x29 stale'}
      - {series: 'warren_condition{job="warren-agent", instance="a1", scope="agent", condition="not_enrolled", severity="critical"}', values: '1x29 stale'}
    promql_expr_test:
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="WarrenGatewayDegraded", condition="store_unreachable"}', value: 1}
          - {labels: '{alertname="WarrenProcessNotReady", condition="not_enrolled"}', value: 1}
      - expr: count by (alertname, id, resource, condition) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
