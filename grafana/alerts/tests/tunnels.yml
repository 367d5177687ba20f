# Tunnels.
rule_files: [../warren.yml]
evaluation_interval: 30s
tests:
  # An agent runs and has no tunnel for ten minutes.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_agent_tunnels{job="warren-agent", instance="a1"}', values: '2x9 0x19 2x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="WarrenAgentDisconnected", group="site", agent="agent-1"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # Tunnels come up and carry nothing, one each minute; then they do.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_rejected_total{job="warren-gateway", instance="gw", reason="tunnel_unverified"}', values: '0x9 0+0.5x29 15x60'}
      - {series: 'warren_gateway_rejected_total{job="warren-gateway", instance="gw", reason="invalid_token"}', values: '0+9x120'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="WarrenTunnelVerificationFailing"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
  # A pod has lost its volume. Its old and new IDs briefly share one instance, which must not break the join.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren", instance="site/a-0", group="site", agent="a-0", id="1"}', values: '1x2'}
      - {series: 'warren_agent_info{job="warren", instance="site/a-0", group="site", agent="a-0", id="2"}', values: '_x3 1x9'}
      - {series: 'warren_agent_tunnels{job="warren", instance="site/a-0"}', values: '2x2 0x9'}
    promql_expr_test:
      - expr: count by (alertname, agent) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="WarrenAgentDisconnected", agent="a-0"}', value: 1}
