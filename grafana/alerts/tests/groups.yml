# A group as its gateways and its members see it.
rule_files: [../warren.yml]
evaluation_interval: 30s
tests:
  # All three members lose their tunnels after 5 minutes, and are back after 15.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="active"}', values: '3x9 stale _x19 3x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="no_response"}', values: '_x10 3x19 stale'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="agent-1"}', values: '1x9 0x19 1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="agent-2"}', values: '1x9 0x19 1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="agent-3"}', values: '1x9 0x19 1x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 7m30s
        exp_samples:
          - {labels: '{alertname="WarrenGroupDown", group="site"}', value: 1}
          - {labels: '{alertname="WarrenAgentNotResponding", group="site", agent="agent-1"}', value: 1}
          - {labels: '{alertname="WarrenAgentNotResponding", group="site", agent="agent-2"}', value: 1}
          - {labels: '{alertname="WarrenAgentNotResponding", group="site", agent="agent-3"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # People have taken out every member.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="active"}', values: '1x9 0x19 1x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="degraded"}', values: '0x120'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="no_response"}', values: '0x120'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="disabled"}', values: '0x9 1x19 0x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="agent-1"}', values: '1x9 stale _ _ _ _ _ _ _ _ _ _ _ _ _ _ _ _ _ _ 1x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="WarrenGroupDown", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # The tunnels of a group end at one gateway of two: it is not down, and its members respond.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-1", group="site", status="active"}', values: '3x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-1", group="site", status="no_response"}', values: '0x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-2", group="site", status="active"}', values: '0x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-2", group="site", status="degraded"}', values: '0x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-2", group="site", status="no_response"}', values: '3x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-1", group="site", agent="agent-1"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-2", group="site", agent="agent-1"}', values: '0x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-1", group="site", agent="agent-2"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-2", group="site", agent="agent-2"}', values: '0x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-1", group="site", agent="agent-3"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-2", group="site", agent="agent-3"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # Three members, each with tunnels to two of three gateways: every gateway misses one.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-1", group="site", status="active"}', values: '2x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-1", group="site", status="no_response"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-1", group="site", agent="agent-1"}', values: '0x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-1", group="site", agent="agent-2"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-1", group="site", agent="agent-3"}', values: '1x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-2", group="site", status="active"}', values: '2x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-2", group="site", status="no_response"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-2", group="site", agent="agent-1"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-2", group="site", agent="agent-2"}', values: '0x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-2", group="site", agent="agent-3"}', values: '1x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-3", group="site", status="active"}', values: '2x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-3", group="site", status="no_response"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-3", group="site", agent="agent-1"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-3", group="site", agent="agent-2"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-3", group="site", agent="agent-3"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # Each of two members has its tunnel to another gateway: neither gateway is all there is.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-1", group="site", status="active"}', values: '1x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-1", group="site", status="no_response"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-1", group="site", agent="agent-1"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-1", group="site", agent="agent-2"}', values: '0x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-2", group="site", status="active"}', values: '1x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-2", group="site", status="no_response"}', values: '1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-2", group="site", agent="agent-1"}', values: '0x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw-2", group="site", agent="agent-2"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # One of two members is gone. A group of one agent is no news.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="active"}', values: '2x9 1x19 2x60'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="site", status="no_response"}', values: '0x9 1x19 0x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="agent-1"}', values: '1x120'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="site", agent="agent-2"}', values: '1x9 0x19 1x60'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="single", agent="agent-9"}', values: '1x120'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="single", status="active"}', values: '1x120'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="single", status="no_response"}', values: '0x120'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="WarrenGroupAtRisk", group="site"}', value: 1}
          - {labels: '{alertname="WarrenAgentNotResponding", group="site", agent="agent-2"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # One group lacks an expected agent. Another has lost one of two, but expects only one.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_group_condition{job="warren-gateway", instance="gw", group="site", condition="fewer_agents_than_expected", severity="warning"}', values: '1x30'}
      - {series: 'warren_gateway_expected_agents{job="warren-gateway", instance="gw", group="site"}', values: '3x30'}
      - {series: 'warren_gateway_expected_agents{job="warren-gateway", instance="gw", group="single"}', values: '1x30'}
      - {series: 'warren_gateway_agent_serving{job="warren-gateway", instance="gw", group="single", agent="agent-9"}', values: '1x30'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="single", status="active"}', values: '1x30'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", group="single", status="no_response"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="WarrenGroupAtRisk", group="site"}', value: 1}
  # One of three voters is down by its peers' judgement: another loss would end edits.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_group_members{job="warren-agent", instance="a1", health="up"}', values: '3x9 2x19 3x60'}
      - {series: 'warren_group_members{job="warren-agent", instance="a1", health="suspect"}', values: '0x120'}
      - {series: 'warren_group_members{job="warren-agent", instance="a1", health="down"}', values: '0x9 1x19 0x60'}
      - {series: 'warren_group_voters{job="warren-agent", instance="a1"}', values: '3x120'}
      - {series: 'warren_group_has_quorum{job="warren-agent", instance="a1"}', values: '1x120'}
      - {series: 'warren_agent_info{job="warren-agent", instance="a2", group="site", agent="agent-2", id="2"}', values: '1x120'}
      - {series: 'warren_group_members{job="warren-agent", instance="a2", health="up"}', values: '3x9 2x19 3x60'}
      - {series: 'warren_group_members{job="warren-agent", instance="a2", health="suspect"}', values: '0x120'}
      - {series: 'warren_group_members{job="warren-agent", instance="a2", health="down"}', values: '0x9 1x19 0x60'}
      - {series: 'warren_group_voters{job="warren-agent", instance="a2"}', values: '3x120'}
      - {series: 'warren_group_has_quorum{job="warren-agent", instance="a2"}', values: '1x120'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="WarrenGroupAtRisk", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # One of five voters is down: two more may go.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_group_members{job="warren-agent", instance="a1", health="up"}', values: '5x9 4x60'}
      - {series: 'warren_group_members{job="warren-agent", instance="a1", health="suspect"}', values: '0x120'}
      - {series: 'warren_group_members{job="warren-agent", instance="a1", health="down"}', values: '0x9 1x60'}
      - {series: 'warren_group_voters{job="warren-agent", instance="a1"}', values: '5x120'}
      - {series: 'warren_group_has_quorum{job="warren-agent", instance="a1"}', values: '1x120'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # Two of three are gone.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_group_members{job="warren-agent", instance="a1", health="up"}', values: '3x120'}
      - {series: 'warren_group_members{job="warren-agent", instance="a1", health="suspect"}', values: '0x120'}
      - {series: 'warren_group_members{job="warren-agent", instance="a1", health="down"}', values: '0x120'}
      - {series: 'warren_group_voters{job="warren-agent", instance="a1"}', values: '3x120'}
      - {series: 'warren_group_has_quorum{job="warren-agent", instance="a1"}', values: '1x9 0x19 1x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="WarrenGroupNoQuorum", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # A target is down from both members, another from one of them only.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_agent_info{job="warren-agent", instance="a2", group="site", agent="agent-2", id="2"}', values: '1x120'}
      - {series: 'warren_agent_resource_health{job="warren-agent", instance="a1", resource="db"}', values: '1x9 0x19 1x60'}
      - {series: 'warren_agent_resource_health{job="warren-agent", instance="a2", resource="db"}', values: '1x9 0.5x1 0x17 1x60'}
      - {series: 'warren_agent_resource_condition{job="warren-agent", instance="a1", resource="db", condition="target_down"}', values: '_x10 1x19 stale'}
      - {series: 'warren_agent_resource_condition{job="warren-agent", instance="a1", resource="files", condition="target_down"}', values: '1x120'}
      - {series: 'warren_agent_resource_health{job="warren-agent", instance="a1", resource="files"}', values: '0x120'}
      - {series: 'warren_agent_resource_health{job="warren-agent", instance="a2", resource="files"}', values: '1x120'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="WarrenResourceUnreachable", group="site", resource="db"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # Without group labels: after 5 minutes, one of many groups is down, and another has lost its quorum and a resource.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", status="active"}', values: '90x9 89x19'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw", status="no_response"}', values: '_x10 1x19'}
      - {series: 'warren_gateway_agents{job="warren-gateway", instance="gw-2", status="active"}', values: '90x29'}
      - {series: 'warren_gateway_group_state{job="warren-gateway", instance="gw", state="healthy"}', values: '30x9 28x19'}
      - {series: 'warren_gateway_group_state{job="warren-gateway", instance="gw", state="down"}', values: '_x10 1x19'}
      - {series: 'warren_gateway_group_condition{job="warren-gateway", instance="gw", condition="no_quorum", severity="warning"}', values: '_x10 1x19'}
      - {series: 'warren_gateway_resource_condition{job="warren-gateway", instance="gw", condition="target_down", severity="critical"}', values: '_x10 1x19'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m30s
        exp_samples:
          - {labels: '{alertname="WarrenGroupDown"}', value: 1}
          - {labels: '{alertname="WarrenGroupNoQuorum"}', value: 1}
          - {labels: '{alertname="WarrenResourceUnreachable"}', value: 1}
          - {labels: '{alertname="WarrenAgentNotResponding"}', value: 1}
