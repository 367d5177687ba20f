# Single members.
rule_files: [../warren.yml]
evaluation_interval: 30s
tests:
  # One of three has no tunnel that carries data.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="active"}', values: '3x9 2x19 3x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="no_response"}', values: '0x9 1x19 0x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="agent-1"}', values: '1x120'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="agent-2"}', values: '1x120'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="agent-3"}', values: '1x9 0x19 1x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="WarrenAgentNotResponding", group="site", agent="agent-3"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # The third sees no majority, the others do.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_group_has_quorum{job="warren-agent", instance="a1"}', values: '1x120'}
      - {series: 'warren_agent_info{job="warren-agent", instance="a2", group="site", agent="agent-2", id="2"}', values: '1x120'}
      - {series: 'warren_group_has_quorum{job="warren-agent", instance="a2"}', values: '1x120'}
      - {series: 'warren_agent_info{job="warren-agent", instance="a3", group="site", agent="agent-3", id="3"}', values: '1x120'}
      - {series: 'warren_group_has_quorum{job="warren-agent", instance="a3"}', values: '1x9 0x19 1x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="WarrenAgentPartitioned", group="site", agent="agent-3"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # The second stays behind; a lag of less than two minutes is none.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_group_config_revision{job="warren-agent", instance="a1"}', values: '7x4 8x4 9x60'}
      - {series: 'warren_agent_info{job="warren-agent", instance="a2", group="site", agent="agent-2", id="2"}', values: '1x120'}
      - {series: 'warren_group_config_revision{job="warren-agent", instance="a2"}', values: '7x4 8x4 8x19 9x60'}
      - {series: 'warren_agent_info{job="warren-agent", instance="a3", group="other", agent="agent-3", id="3"}', values: '1x120'}
      - {series: 'warren_group_config_revision{job="warren-agent", instance="a3"}', values: '5x4 6x60'}
      - {series: 'warren_agent_info{job="warren-agent", instance="a4", group="other", agent="agent-4", id="4"}', values: '1x120'}
      - {series: 'warren_group_config_revision{job="warren-agent", instance="a4"}', values: '5x6 6x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="WarrenConfigLag", group="site", agent="agent-2"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
    alert_rule_test:
      - eval_time: 8m
        alertname: WarrenConfigLag
        exp_alerts:
          - exp_labels: {severity: warning, job: warren-agent, instance: a2, group: site, agent: agent-2}
            exp_annotations:
              summary: "Agent agent-2 in group site has a stale config (revisions behind: 1)"
              description: Until the agent catches up, it cannot serve resources that were created or changed in newer revisions.
              runbook: Check that the agent can reach a gateway or its peers.
              docs: docs/reference/alerts.md#warrenconfiglag
  # A disk fills up.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_condition{job="warren-agent", instance="a1", scope="agent", condition="raft_stopped", severity="warning"}', values: '_x10 1x19 stale'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="WarrenRaftStopped", group="site", agent="agent-1"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # Six leaders within some minutes, then peace.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_raft_leader_changes_total{job="warren-agent", instance="a1"}', values: '1x9 2 3 4 5 6 7x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="WarrenFrequentLeaderChanges", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
  # Half of the appends take a second for twenty minutes.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_raft_append_duration_seconds_bucket{job="warren-agent", instance="a1", le="0.05"}', values: '0+10x9 95+5x39 300+10x60'}
      - {series: 'warren_raft_append_duration_seconds_bucket{job="warren-agent", instance="a1", le="1"}', values: '0+10x9 100+10x39 500+10x60'}
      - {series: 'warren_raft_append_duration_seconds_bucket{job="warren-agent", instance="a1", le="+Inf"}', values: '0+10x9 100+10x39 500+10x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 24m
        exp_samples:
          - {labels: '{alertname="WarrenSlowDisk", group="site", agent="agent-1"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: []
