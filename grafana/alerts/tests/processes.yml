# The processes.
rule_files: [../warren.yml]
evaluation_interval: 30s
tests:
  # An agent is not scraped for ten minutes. Others' jobs are not ours.
  - interval: 30s
    input_series:
      - {series: 'up{job="warren-agent", instance="a1"}', values: '1x9 0x19 1x60'}
      - {series: 'up{job="node", instance="n"}', values: '0x120'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="WarrenProcessDown"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # Certificates come near their end (evaluated from the epoch on): renewed after 15 minutes.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_agent_certificate_expiry_timestamp_seconds{job="warren-agent", instance="a1"}', values: '100000x29 700000x60'}
      - {series: 'warren_gateway_certificate_expiry_timestamp_seconds{job="warren-gateway", instance="gw", certificate="gateway"}', values: '8000000x90'}
      - {series: 'warren_gateway_certificate_expiry_timestamp_seconds{job="warren-gateway", instance="gw", certificate="ca"}', values: '300000000x90'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="WarrenCertificateExpiringSoon", group="site", agent="agent-1"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # A gateway's certificate has not been renewed, and its root is old.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_certificate_expiry_timestamp_seconds{job="warren-gateway", instance="gw", certificate="gateway"}', values: '1000000x29 8000000x60'}
      - {series: 'warren_gateway_certificate_expiry_timestamp_seconds{job="warren-gateway", instance="gw-2", certificate="ca"}', values: '7000000x29 300000000x60'}
    promql_expr_test:
      - expr: count by (alertname, certificate) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="WarrenCertificateExpiringSoon", certificate="gateway"}', value: 1}
          - {labels: '{alertname="WarrenCertificateExpiringSoon", certificate="ca"}', value: 1}
      - expr: count by (alertname, certificate) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # An agent's certificate expires within hours; it enrolls again.
  - interval: 30s
    input_series:
      - {series: 'warren_agent_info{job="warren-agent", instance="a1", group="site", agent="agent-1", id="1"}', values: '1x120'}
      - {series: 'warren_agent_certificate_expiry_timestamp_seconds{job="warren-agent", instance="a1"}', values: '22200x29 700000x60'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="WarrenCertificateExpiringSoon", group="site", agent="agent-1"}', value: 1}
          - {labels: '{alertname="WarrenCertificateExpiryImminent", group="site", agent="agent-1"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # Two gateways see that an agent's identity was copied; it is revoked after ten minutes.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_cloned_agents{job="warren-gateway", instance="gw", group="site"}', values: '0x9 1x19 0x60'}
      - {series: 'warren_gateway_cloned_agents{job="warren-gateway", instance="gw-2", group="site"}', values: '0x9 1x19 0x60'}
      - {series: 'warren_gateway_cloned_agents{job="warren-gateway", instance="gw", group="other"}', values: '0x90'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="WarrenAgentIdentityCloned", group="site"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  # The store does not take entries of the audit for a while. Failed calls beyond the limit are no loss.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_audit_entries_dropped_total{job="warren-gateway", instance="gw", reason="store_unavailable"}', values: '0x19 3x300'}
      - {series: 'warren_gateway_audit_entries_dropped_total{job="warren-gateway", instance="gw", reason="evicted"}', values: '0x320'}
      - {series: 'warren_gateway_audit_entries_dropped_total{job="warren-gateway", instance="gw", reason="rate_limited"}', values: '0+9x320'}
    promql_expr_test:
      - expr: count by (alertname, reason) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, reason) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="WarrenAuditEntriesDropped", reason="store_unavailable"}', value: 1}
      - expr: count by (alertname, reason) (ALERTS{alertstate="firing"})
        eval_time: 1h15m
        exp_samples: []
  # The disk of access_log fails once, and lines are written all the time.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_access_log_entries_total{job="warren-gateway", instance="gw", result="written"}', values: '0+50x320'}
      - {series: 'warren_gateway_access_log_entries_total{job="warren-gateway", instance="gw", result="dropped"}', values: '0x320'}
      - {series: 'warren_gateway_access_log_entries_total{job="warren-gateway", instance="gw", result="failed"}', values: '0x19 7x300'}
    promql_expr_test:
      - expr: count by (alertname, result) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, result) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="WarrenAccessLogEntriesDropped", result="failed"}', value: 1}
      - expr: count by (alertname, result) (ALERTS{alertstate="firing"})
        eval_time: 1h15m
        exp_samples: []
  # A receiver takes no message for a quarter of an hour, and then all that waited.
  - interval: 30s
    input_series:
      - {series: 'warren_gateway_notifications_total{job="warren-gateway", instance="gw", receiver="ops", result="failed"}', values: '0x9 1+1x29 31x120'}
      - {series: 'warren_gateway_notifications_pending{job="warren-gateway", instance="gw", receiver="ops"}', values: '0x9 1x29 0x120'}
      - {series: 'warren_gateway_notifications_total{job="warren-gateway", instance="gw", receiver="mail", result="sent"}', values: '0+1x160'}
    promql_expr_test:
      - expr: count by (alertname, receiver) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, receiver) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="WarrenNotificationsFailing", receiver="ops"}', value: 1}
      - expr: count by (alertname, receiver) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []
  # A data disk has less than a tenth left for a quarter of an hour.
  - interval: 30s
    input_series:
      - {series: 'warren_data_dir_available_bytes{job="warren-agent", instance="a1"}', values: '50x9 9x29 50x60'}
      - {series: 'warren_data_dir_size_bytes{job="warren-agent", instance="a1"}', values: '100x120'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="WarrenDiskSpaceLow"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 21m
        exp_samples: []
  # An upgrade stands still for two hours.
  - interval: 30s
    input_series:
      - {series: 'warren_build_info{job="warren-agent", instance="a1", version="1.0.0"}', values: '1x19 _x400'}
      - {series: 'warren_build_info{job="warren-agent", instance="a1", version="1.1.0"}', values: '_x19 1x400'}
      - {series: 'warren_build_info{job="warren-agent", instance="a2", version="1.0.0"}', values: '1x259 _x200'}
      - {series: 'warren_build_info{job="warren-agent", instance="a2", version="1.1.0"}', values: '_x259 1x200'}
    promql_expr_test:
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="WarrenVersionSkew"}', value: 1}
      - expr: count by (alertname, group, agent, resource) (ALERTS{alertstate="firing"})
        eval_time: 2h30m
        exp_samples: []
