# Prometheus alerting rules for Warren. Each alert has a runbook in docs/reference/alerts.md, and `grafana/check-dashboards` tests that it fires.
#
# A replaced agent briefly has two warren_agent_info series, of which topk keeps one.
# Agent metrics have no group label, so the rules join them with warren_agent_info. An agent may be connected to only some of
# the gateways, so the rules take the maximum across gateways.
#
# A gateway with `metrics_group_labels: false` reports sums over its groups, which the selectors with group="" match.
groups:
  - name: warren-groups
    rules:
      - alert: WarrenGroupDown
        expr: |
          (
            max by (group) (warren_gateway_agents{status!="awaiting_setup"}) > 0
            unless on (group) warren_gateway_agents{status=~"active|degraded"} > 0
          )
          or max by (group) (warren_gateway_group_state{group="", state="down"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} is down
          description: No agent in the group is accepting sessions, so all of its resources are unavailable.
          runbook: Run `warren groups status {{ $labels.group }}`. Start any stopped agents, and enable any that are drained or disabled.
          docs: docs/reference/alerts.md#warrengroupdown

      - alert: WarrenGroupAtRisk
        expr: |
          (
            (
              count by (group) (max by (group, agent, id) (warren_gateway_agent_serving) == 1) == 1
              and on (group)
              max by (group) (sum by (group, job, instance) (warren_gateway_agents{status!="awaiting_setup"})) > 1
            )
            or
            (
              max by (group) (
                (warren_group_members{health="up"} - ignoring (health) floor(warren_group_voters / 2))
                * on (job, instance) group_left (group) topk by (job, instance) (1, warren_agent_info)
              ) <= 1
              and on (group)
              min by (group) (
                sum without (health) (warren_group_members{health!="up"})
                * on (job, instance) group_left (group) topk by (job, instance) (1, warren_agent_info)
              ) > 0
            )
            or max by (group) (warren_gateway_group_condition{condition="fewer_agents_than_expected"})
          )
          unless on (group) warren_gateway_expected_agents == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} has lost redundancy
          description: One more agent failure will take the group down or cause it to lose quorum, or fewer agents are online than expected.
          runbook: Run `warren groups status {{ $labels.group }}`, then restore or replace the failed agents.
          docs: docs/reference/alerts.md#warrengroupatrisk

      - alert: WarrenGroupNoQuorum
        expr: |
          max by (group) (warren_group_has_quorum * on (job, instance) group_left (group) topk by (job, instance) (1, warren_agent_info)) == 0
          or (
            max by (group) (warren_gateway_group_condition{condition="no_quorum"})
            unless on (group) warren_gateway_group_state{group!="", state=~"healthy|at_risk"}
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} has no quorum
          description: No monitored agent can reach a majority of the voters. Sessions continue, but config changes are rejected.
          runbook: Restore the failed voters. If a majority is permanently lost, run `warren groups recover`.
          docs: docs/reference/alerts.md#warrengroupnoquorum

      - alert: WarrenGroupDegraded
        expr: max by (group, condition) (warren_gateway_group_condition{severity="warning", condition!~"no_quorum|fewer_agents_than_expected"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} is degraded ({{ $labels.condition }})
          description: Sessions continue, but config changes may be rejected.
          runbook: Run `warren groups status {{ $labels.group }}` to see the cause and the fix.
          docs: docs/reference/alerts.md#warrengroupdegraded

      # Either every gateway that has a serving agent says so, or every agent that Prometheus scrapes does.
      - alert: WarrenResourceUnreachable
        expr: |
          (
            max by (group, resource, condition) (warren_gateway_resource_condition{condition!~"port_unavailable|some_targets_down|folders_differ"})
            and on (group, resource)
            count by (group, resource) (
              max by (group, resource, job, instance) (warren_gateway_resource_condition{condition!~"port_unavailable|some_targets_down|folders_differ"})
            )
            >= on (group) group_left ()
            count by (group) (sum by (group, job, instance) (warren_gateway_agents{status=~"active|degraded"}) > 0)
          )
          or max by (group, resource, condition) (warren_gateway_resource_condition{group="", condition!~"port_unavailable|some_targets_down|folders_differ"})
          or
          (
            max by (group, resource, condition) (
              warren_agent_resource_condition * on (job, instance) group_left (group) topk by (job, instance) (1, warren_agent_info)
            )
            and on (group, resource)
            max by (group, resource) (warren_agent_resource_health * on (job, instance) group_left (group) topk by (job, instance) (1, warren_agent_info)) == 0
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Resource {{ $labels.resource }} in group {{ $labels.group }} is unreachable ({{ $labels.condition }})
          description: No agent can serve the resource, so callers cannot connect to it.
          runbook: Run `warren resources show {{ $labels.resource }} --group {{ $labels.group }}` to see the cause and the fix.
          docs: docs/reference/alerts.md#warrenresourceunreachable

      - alert: WarrenResourceDegraded
        expr: max by (group, resource, condition) (warren_gateway_resource_condition{condition=~"some_targets_down|folders_differ"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Resource {{ $labels.resource }} in group {{ $labels.group }} is degraded ({{ $labels.condition }})
          description: The resource is still served, but by fewer targets or agents than it has.
          runbook: Run `warren resources show {{ $labels.resource }} --group {{ $labels.group }}` to see the cause and the fix.
          docs: docs/reference/alerts.md#warrenresourcedegraded

      - alert: WarrenResourcePortUnavailable
        expr: max by (group, resource) (warren_gateway_resource_condition{condition="port_unavailable"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The port of resource {{ $labels.resource }} in group {{ $labels.group }} is not listening
          description: A gateway cannot bind the port. If another process holds it, callers reach that process instead.
          runbook: Run `warren resources show {{ $labels.resource }} --group {{ $labels.group }}` to find the address. Stop the process that holds it, or move the resource to another port.
          docs: docs/reference/alerts.md#warrenresourceportunavailable

  - name: warren-agents
    rules:
      - alert: WarrenAgentNotResponding
        expr: |
          max by (group, agent, id) (warren_gateway_agent_serving) == 0
          or max by (group) (warren_gateway_agents{group="", status="no_response"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.agent }} in group {{ $labels.group }} is not responding
          description: The agent has no working tunnel to any gateway. New sessions are routed to the other agents.
          runbook: Run `warren agents show {{ $labels.id }}` to see the cause and the fix.
          docs: docs/reference/alerts.md#warrenagentnotresponding

      - alert: WarrenAgentNotJoined
        expr: |
          max by (group, agent, id, condition) (
            warren_gateway_agent_condition{condition=~"not_joined|awaiting_approval|relay_approval_required"}
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.agent }} has not joined group {{ $labels.group }} ({{ $labels.condition }})
          description: The agent is waiting for approval or cannot join the other agents, so it serves no sessions.
          runbook: Run `warren groups status {{ $labels.group }}` to see the cause and the fix.
          docs: docs/reference/alerts.md#warrenagentnotjoined

      # Clones and expiring certificates have their own alerts.
      - alert: WarrenAgentDegraded
        expr: |
          max by (group, agent, id, condition) (
            warren_gateway_agent_condition{severity="warning", condition!~"cloned|certificate_expiring"}
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.agent }} in group {{ $labels.group }} is degraded ({{ $labels.condition }})
          description: The agent still serves sessions, but needs attention.
          runbook: Run `warren agents show {{ $labels.id }}` to see the cause and the fix.
          docs: docs/reference/alerts.md#warrenagentdegraded

      - alert: WarrenAgentPartitioned
        expr: |
          (warren_group_has_quorum * on (job, instance) group_left (group, agent) topk by (job, instance) (1, warren_agent_info)) == 0
          and on (group)
          max by (group) (warren_group_has_quorum * on (job, instance) group_left (group) topk by (job, instance) (1, warren_agent_info)) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.agent }} in group {{ $labels.group }} cannot reach its peers
          description: The rest of the group has quorum. This agent is serving sessions with its last known config.
          runbook: Allow traffic between the agents on the peer port (7400 by default) in both directions.
          docs: docs/reference/alerts.md#warrenagentpartitioned

      - alert: WarrenConfigLag
        expr: |
          (
            max by (group) (warren_group_config_revision * on (job, instance) group_left (group) topk by (job, instance) (1, warren_agent_info))
            - on (group) group_right ()
            (warren_group_config_revision * on (job, instance) group_left (group, agent) topk by (job, instance) (1, warren_agent_info))
          ) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Agent {{ $labels.agent }} in group {{ $labels.group }} has a stale config (revisions behind: {{ $value }})"
          description: Until the agent catches up, it cannot serve resources that were created or changed in newer revisions.
          runbook: Check that the agent can reach a gateway or its peers.
          docs: docs/reference/alerts.md#warrenconfiglag

      - alert: WarrenRaftStopped
        expr: |
          max by (job, instance) (warren_condition{condition="raft_stopped"})
          * on (job, instance) group_left (group, agent) topk by (job, instance) (1, warren_agent_info)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Raft has stopped on agent {{ $labels.agent }} in group {{ $labels.group }}
          description: The agent's disk is full, read-only or faulty.
          runbook: Check the agent's log for the cause. Free disk space or repair the disk, and Raft restarts by itself.
          docs: docs/reference/alerts.md#warrenraftstopped

      - alert: WarrenFrequentLeaderChanges
        expr: |
          max by (group) (
            increase(warren_raft_leader_changes_total[15m]) * on (job, instance) group_left (group) topk by (job, instance) (1, warren_agent_info)
          ) > 4
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} is changing leaders frequently
          description: The leader changed more than 4 times in 15 minutes. Config changes are delayed during each election.
          runbook: Check disk latency and the network between the agents. For distant agents, use the `wan` Raft profile.
          docs: docs/reference/alerts.md#warrenfrequentleaderchanges

      - alert: WarrenSlowDisk
        expr: |
          (
            histogram_quantile(0.99, rate(warren_raft_append_duration_seconds_bucket[10m]))
            * on (job, instance) group_left (group, agent) topk by (job, instance) (1, warren_agent_info)
          ) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.agent }} in group {{ $labels.group }} has a p99 Raft write latency of {{ $value | humanizeDuration }}
          description: Slow disk writes delay config changes and can trigger leader elections.
          runbook: Move the data directory to a faster disk, or use the `slow-disk` Raft profile on all agents in the group.
          docs: docs/reference/alerts.md#warrenslowdisk

  - name: warren-tunnels
    rules:
      - alert: WarrenAgentDisconnected
        expr: |
          (warren_agent_tunnels * on (job, instance) group_left (group, agent) topk by (job, instance) (1, warren_agent_info)) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.agent }} in group {{ $labels.group }} is not connected to a gateway
          description: The agent is running but has no verified tunnel, so it cannot serve sessions.
          runbook: Check the agent's log and run `warren doctor` on its host.
          docs: docs/reference/alerts.md#warrenagentdisconnected

      - alert: WarrenTunnelVerificationFailing
        expr: |
          sum by (job, instance) (rate(warren_gateway_rejected_total{reason="tunnel_unverified"}[5m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Tunnels to gateway {{ $labels.instance }} are failing verification
          description: Agents can connect, but no data passes through their tunnels.
          runbook: Find the affected agents in the gateway's log, then check the proxies and firewalls between them and the gateway.
          docs: docs/reference/alerts.md#warrentunnelverificationfailing

  - name: warren-sessions
    rules:
      # An idle group has no session counters, and rate() misses what a counter has in its first sample. So a counter that is
      # newer than the window counts in full. The match with warren_gateway_tunnels leaves out counters that only look new,
      # because the gateway was not scraped before or because a hot restart has given them a generation label.
      - record: group:warren_connection_failures:rate5m
        expr: |
          sum by (group) (
            (
              warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}
              unless warren_gateway_sessions_total offset 5m and on (group, job, instance, generation) warren_gateway_tunnels offset 5m
            ) / 300
            or rate(warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}[5m])
          )
      - record: group:warren_connection_failures:rate30m
        expr: |
          sum by (group) (
            (
              warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}
              unless warren_gateway_sessions_total offset 30m and on (group, job, instance, generation) warren_gateway_tunnels offset 30m
            ) / 1800
            or rate(warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}[30m])
          )
      - record: group:warren_connection_failures:rate1h
        expr: |
          sum by (group) (
            (
              warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}
              unless warren_gateway_sessions_total offset 1h and on (group, job, instance, generation) warren_gateway_tunnels offset 1h
            ) / 3600
            or rate(warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}[1h])
          )
      - record: group:warren_connection_failures:rate6h
        expr: |
          sum by (group) (
            (
              warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}
              unless warren_gateway_sessions_total offset 6h and on (group, job, instance, generation) warren_gateway_tunnels offset 6h
            ) / 21600
            or rate(warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}[6h])
          )
      - record: group:warren_connections:rate5m
        expr: |
          sum by (group) (
            (
              warren_gateway_session_open_duration_seconds_count
              unless warren_gateway_session_open_duration_seconds_count offset 5m and on (group, job, instance, generation) warren_gateway_tunnels offset 5m
            ) / 300
            or rate(warren_gateway_session_open_duration_seconds_count[5m])
          )
      - record: group:warren_connections:rate30m
        expr: |
          sum by (group) (
            (
              warren_gateway_session_open_duration_seconds_count
              unless warren_gateway_session_open_duration_seconds_count offset 30m and on (group, job, instance, generation) warren_gateway_tunnels offset 30m
            ) / 1800
            or rate(warren_gateway_session_open_duration_seconds_count[30m])
          )
      - record: group:warren_connections:rate1h
        expr: |
          sum by (group) (
            (
              warren_gateway_session_open_duration_seconds_count
              unless warren_gateway_session_open_duration_seconds_count offset 1h and on (group, job, instance, generation) warren_gateway_tunnels offset 1h
            ) / 3600
            or rate(warren_gateway_session_open_duration_seconds_count[1h])
          )
      - record: group:warren_connections:rate6h
        expr: |
          sum by (group) (
            (
              warren_gateway_session_open_duration_seconds_count
              unless warren_gateway_session_open_duration_seconds_count offset 6h and on (group, job, instance, generation) warren_gateway_tunnels offset 6h
            ) / 21600
            or rate(warren_gateway_session_open_duration_seconds_count[6h])
          )
      - record: group:warren_target_errors:rate5m
        expr: |
          sum by (group) (
            (
              warren_gateway_sessions_total{result=~"refused|timeout|unreachable|dns_failed|denied"}
              unless warren_gateway_sessions_total offset 5m and on (group, job, instance, generation) warren_gateway_tunnels offset 5m
            ) / 300
            or rate(warren_gateway_sessions_total{result=~"refused|timeout|unreachable|dns_failed|denied"}[5m])
          )
      # Connection failures caused by Warren (not by the target), as a fraction of all attempts. The `or ... * 0` covers
      # groups that have no successful connections yet.
      - record: group:warren_connection_failures:ratio_rate5m
        expr: |
          group:warren_connection_failures:rate5m
          / (group:warren_connection_failures:rate5m + (group:warren_connections:rate5m or group:warren_connection_failures:rate5m * 0))
      - record: group:warren_connection_failures:ratio_rate30m
        expr: |
          group:warren_connection_failures:rate30m
          / (group:warren_connection_failures:rate30m + (group:warren_connections:rate30m or group:warren_connection_failures:rate30m * 0))
      - record: group:warren_connection_failures:ratio_rate1h
        expr: |
          group:warren_connection_failures:rate1h
          / (group:warren_connection_failures:rate1h + (group:warren_connections:rate1h or group:warren_connection_failures:rate1h * 0))
      - record: group:warren_connection_failures:ratio_rate6h
        expr: |
          group:warren_connection_failures:rate6h
          / (group:warren_connection_failures:rate6h + (group:warren_connections:rate6h or group:warren_connection_failures:rate6h * 0))

      # The SLO is 99.9%. A burn rate of 14.4 exhausts a 30-day error budget in about two days, and a rate of 6 in five days.
      - alert: WarrenErrorBudgetFastBurn
        expr: |
          group:warren_connection_failures:ratio_rate5m > 14.4 * 0.001
          and group:warren_connection_failures:ratio_rate1h > 14.4 * 0.001
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of connections to group {{ $labels.group }} are failing"
          description: At this rate, the monthly error budget (0.1%) will be exhausted in about two days or less. Target errors are not counted.
          runbook: Run `warren sessions list --failed --group {{ $labels.group }}`, then `warren sessions show ID` to see why a session failed.
          docs: docs/reference/alerts.md#warrenerrorbudgetfastburn

      - alert: WarrenErrorBudgetSlowBurn
        expr: |
          group:warren_connection_failures:ratio_rate30m > 6 * 0.001
          and group:warren_connection_failures:ratio_rate6h > 6 * 0.001
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of connections to group {{ $labels.group }} failed in the last 30 minutes"
          description: At this rate, the monthly error budget (0.1%) will be exhausted in five days or less. Target errors are not counted.
          runbook: Run `warren sessions list --failed --group {{ $labels.group }}`, then `warren sessions show ID` to see why a session failed.
          docs: docs/reference/alerts.md#warrenerrorbudgetslowburn

      - alert: WarrenTargetErrors
        expr: |
          group:warren_target_errors:rate5m
          / (group:warren_target_errors:rate5m + (group:warren_connections:rate5m or group:warren_target_errors:rate5m * 0)) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of connections to group {{ $labels.group }} are failing at the target"
          description: Agents are reporting refused connections, timeouts, unreachable hosts, DNS failures or egress policy denials.
          runbook: Run `warren sessions list --failed --group {{ $labels.group }}` to find the resource, then check its target.
          docs: docs/reference/alerts.md#warrentargeterrors

      - alert: WarrenSessionsInterrupted
        expr: |
          sum by (group) (
            (
              warren_gateway_sessions_total{result=~"tunnel_lost|peer_restarted|unknown|overflow|corrupt_data|internal"}
              unless warren_gateway_sessions_total offset 10m and on (group, job, instance, generation) warren_gateway_tunnels offset 10m
            )
            or increase(warren_gateway_sessions_total{result=~"tunnel_lost|peer_restarted|unknown|overflow|corrupt_data|internal"}[10m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: Sessions in group {{ $labels.group }} were interrupted ({{ $value | humanize }} in the last 10 minutes)
          description: An agent exited without draining, or did not reconnect before the resume timeout.
          runbook: Run `warren sessions list --failed --group {{ $labels.group }}` to find the agent, then check its log.
          docs: docs/reference/alerts.md#warrensessionsinterrupted

  - name: warren-processes
    rules:
      - alert: WarrenProcessDown
        expr: up{job=~".*warren.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.job }} at {{ $labels.instance }}
          description: The process has exited or is hung, or its metrics address is unreachable.
          runbook: Request `/livez` on the metrics address, and check the service and its log.
          docs: docs/reference/alerts.md#warrenprocessdown

      # The other critical conditions have their own alerts.
      - alert: WarrenProcessNotReady
        expr: max by (job, instance, condition) (warren_condition{condition=~"not_enrolled|revoked|not_accepting|isolated"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} at {{ $labels.instance }} is not ready ({{ $labels.condition }})"
          description: The process is running, but cannot serve sessions.
          runbook: Request `/readyz` on the metrics address to see the cause and the fix.
          docs: docs/reference/alerts.md#warrenprocessnotready

      - alert: WarrenGatewayDegraded
        expr: |
          max by (job, instance, condition) (
            warren_condition{scope="gateway", severity="warning", condition!="resource_ports_unavailable"}
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Gateway {{ $labels.instance }} is degraded ({{ $labels.condition }})
          description: The gateway still serves sessions, but needs attention.
          runbook: Request `/readyz` on the metrics address to see the cause and the fix.
          docs: docs/reference/alerts.md#warrengatewaydegraded

      # Agent certificates are valid for 7 days and renewed halfway through. Gateway certificates last 90 days, and the CA 10 years.
      - alert: WarrenCertificateExpiringSoon
        expr: |
          (warren_agent_certificate_expiry_timestamp_seconds * on (job, instance) group_left (group, agent) topk by (job, instance) (1, warren_agent_info)) - time() < 2 * 86400
          or warren_gateway_certificate_expiry_timestamp_seconds{certificate=~"gateway|public"} - time() < 14 * 86400
          or warren_gateway_certificate_expiry_timestamp_seconds{certificate="ca"} - time() < 90 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: An agent or gateway certificate was not renewed on schedule, or the CA certificate is due for rotation.
          runbook: For an agent, check its log for renewal errors. For a gateway, restart it. For the public certificate, renew it. For the CA certificate, rotate the CA.
          docs: docs/reference/alerts.md#warrencertificateexpiringsoon

      - alert: WarrenCertificateExpiryImminent
        expr: |
          (warren_agent_certificate_expiry_timestamp_seconds * on (job, instance) group_left (group, agent) topk by (job, instance) (1, warren_agent_info)) - time() < 6 * 3600
          or warren_gateway_certificate_expiry_timestamp_seconds - time() < 86400
        labels: {severity: critical}
        annotations:
          summary: A certificate on {{ $labels.instance }} is about to expire or has expired
          description: Connections that use an expired certificate are rejected. If the CA certificate expires, all agents lose access.
          runbook: For an agent, restart it with a new registration token. For a gateway, restart it. For the public certificate, renew it. For the CA certificate, rotate the CA immediately.
          docs: docs/reference/alerts.md#warrencertificateexpiryimminent

      - alert: WarrenAgentIdentityCloned
        expr: max by (group) (warren_gateway_cloned_agents) > 0
        labels: {severity: critical}
        annotations:
          summary: Cloned agent identity detected in group {{ $labels.group }}
          description: An agent's key is in use on more than one host. The copy cannot renew its certificate.
          runbook: Find the agent with `warren agents list --group {{ $labels.group }}`. Stop the copy, then run `warren agents clear-clone ID`.
          docs: docs/reference/alerts.md#warrenagentidentitycloned

      - alert: WarrenAuditEntriesDropped
        expr: sum by (job, instance, reason) (increase(warren_gateway_audit_entries_dropped_total{reason=~"store_unavailable|evicted"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: Gateway {{ $labels.instance }} is dropping audit entries ({{ $value | humanize }} in the last hour)
          description: Writes to the store failed (`store_unavailable`), or the audit log is full and old entries were deleted early (`evicted`).
          runbook: Check the store. Entries that could not be written are in the gateway's log. If the audit log is full, find the source with `warren audit list`.
          docs: docs/reference/alerts.md#warrenauditentriesdropped

      - alert: WarrenAccessLogEntriesDropped
        expr: sum by (job, instance, result) (increase(warren_gateway_access_log_entries_total{result=~"dropped|failed"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: Gateway {{ $labels.instance }} is dropping access log entries ({{ $value | humanize }} in the last hour)
          description: Disk writes are failing (`failed`) or too slow (`dropped`). Sessions are not affected.
          runbook: Check the gateway's log and the disks that hold the access log and the data directory.
          docs: docs/reference/alerts.md#warrenaccesslogentriesdropped

      - alert: WarrenNotificationsFailing
        expr: |
          sum by (receiver) (increase(warren_gateway_notifications_total{result=~"failed|dropped"}[30m])) > 0
          and max by (receiver) (warren_gateway_notifications_pending) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Notifications to receiver {{ $labels.receiver }} are failing
          description: The webhook endpoint or mail server is unreachable or is rejecting messages. Undelivered notifications are dropped after six hours.
          runbook: Run `warren notifications list` to see the error, and `warren notifications test {{ $labels.receiver }}` to verify the fix.
          docs: docs/reference/alerts.md#warrennotificationsfailing

      - alert: WarrenDiskSpaceLow
        expr: warren_data_dir_available_bytes / warren_data_dir_size_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The data disk on {{ $labels.instance }} has {{ $value | humanizePercentage }} free space
          description: If the disk fills up, an agent stops replicating config changes and a gateway cannot write to its store.
          runbook: Free up space on the file system that holds the data directory, or expand it.
          docs: docs/reference/alerts.md#warrendiskspacelow

      - alert: WarrenVersionSkew
        expr: count(count by (version) (warren_build_info)) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} different Warren versions are running"
          description: Multiple versions have been running for over an hour, which suggests an incomplete upgrade.
          runbook: Check agent versions with `warren agents list` and finish the upgrade.
          docs: docs/reference/alerts.md#warrenversionskew
