# What callers get.
rule_files: [../warren.yml]
evaluation_interval: 30s
tests:
  # A tenth of the opens fails for twenty minutes, by nobody's doing but ours.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="no_agent_available"}', values: '0x59 0+5x39 200x400'}
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="closed"}', values: '0+45x500'}
      - {series: 'warren_gateway_session_open_duration_seconds_count{job="warren-gateway", instance="gw", group="site"}', values: '0+45x500'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 29m
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="WarrenErrorBudgetFastBurn", group="site"}', value: 1}
          - {labels: '{alertname="WarrenErrorBudgetSlowBurn", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 56m
        exp_samples:
          - {labels: '{alertname="WarrenErrorBudgetSlowBurn", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples: []
  # Every open fails, and none has ever succeeded.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="agent_timeout"}', values: '0+5x39 200x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="WarrenErrorBudgetFastBurn", group="site"}', value: 1}
          - {labels: '{alertname="WarrenErrorBudgetSlowBurn", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 29m
        exp_samples:
          - {labels: '{alertname="WarrenErrorBudgetSlowBurn", group="site"}', value: 1}
  # One in a hundred for six hours: slowly.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="busy"}', values: '0+0.5x720'}
      - {series: 'warren_gateway_session_open_duration_seconds_count{job="warren-gateway", instance="gw", group="site"}', values: '0+49.5x720'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 6h
        exp_samples:
          - {labels: '{alertname="WarrenErrorBudgetSlowBurn", group="site"}', value: 1}
  # Callers who leave, and one open in ten thousand, are within what is allowed.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="busy"}', values: '0+0.005x500'}
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="caller_disconnected"}', values: '0+10x500'}
      - {series: 'warren_gateway_session_open_duration_seconds_count{job="warren-gateway", instance="gw", group="site"}', values: '0+49.5x500'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples: []
  # A target refuses every other caller for a quarter of an hour.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="refused"}', values: '0x59 0+5x29 150x60'}
      - {series: 'warren_gateway_session_open_duration_seconds_count{job="warren-gateway", instance="gw", group="site"}', values: '0+5x200'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 29m
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="WarrenTargetErrors", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples: []
  # An agent is killed with three sessions; it is forgotten ten minutes later.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="tunnel_lost"}', values: '0x9 3x60'}
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="peer_restarted"}', values: '0x60'}
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="site", result="closed"}', values: '0+1x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="WarrenSessionsInterrupted", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # The first sessions of two idle groups fail before the next scrape. The counters of a third only look new.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_tunnels{job="warren-gateway", instance="gw", group="lost"}', values: '2x200'}
      - {series: 'warren_gateway_tunnels{job="warren-gateway", instance="gw", group="busy"}', values: '2x200'}
      - {series: 'warren_gateway_tunnels{job="warren-gateway", instance="gw", group="old"}', values: '2x200'}
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="lost", result="tunnel_lost"}', values: '_x140 1x29 stale'}
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="busy", result="busy"}', values: '_x140 3x29 stale'}
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw", group="old", result="tunnel_lost", generation="1"}', values: '_x140 9x60'}
      - {series: 'warren_gateway_sessions_total{job="warren-gateway", instance="gw-2", group="old", result="tunnel_lost"}', values: '_x140 9x60'}
    promql_expr_test:
      - expr: count by (alertname, group) (ALERTS{alertstate="firing"})
        eval_time: 73m
        exp_samples:
          - {labels: '{alertname="WarrenSessionsInterrupted", group="lost"}', value: 1}
          - {labels: '{alertname="WarrenErrorBudgetFastBurn", group="busy"}', value: 1}
      - expr: count by (alertname, group) (ALERTS{alertstate="firing"})
        eval_time: 82m
        exp_samples: []
