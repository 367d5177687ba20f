# Alerts of a fleet of gateways and groups. What each means and what to do stands in docs/alerts.md under its name.
#
# An agent's metrics do not say which group they are of: they are joined with warren_agent_info, which does. Whatever is
# seen by several gateways is taken from the one that sees most: an agent keeps tunnels to some of them only.
# `grafana/check` proves that each fires and resolves.
groups:
  - name: warren-groups
    rules:
      - alert: WarrenGroupDown
        expr: |
          max by (group) (sum by (group, job, instance) (warren_gateway_agents{status=~"active|degraded"})) == 0
          and on (group)
          max by (group) (sum by (group, job, instance) (warren_gateway_agents{status!="awaiting_setup"})) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No member of {{ $labels.group }} takes sessions
          description: Callers of every resource of {{ $labels.group }} are refused.
          runbook: See who is left and why with `warren groups status {{ $labels.group }}`; start the agents, or enable those that people took out.
          page: docs/alerts.md#warrengroupdown

      - alert: WarrenGroupAtRisk
        expr: |
          (
            count by (group) (max by (group, agent) (warren_gateway_agent_serving) == 1) == 1
            and on (group)
            max by (group) (sum by (group, job, instance) (warren_gateway_agents{status!="awaiting_setup"})) > 1
          )
          or
          (
            max by (group) (
              (warren_group_members{health="up"} - ignoring (health) floor(warren_group_voters / 2))
              * on (job, instance) group_left (group) warren_agent_info
            ) <= 1
            and on (group)
            min by (group) (
              sum without (health) (warren_group_members{health!="up"})
              * on (job, instance) group_left (group) warren_agent_info
            ) > 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: One more loss ends sessions or edits of {{ $labels.group }}
          description: Members are missing, and what is left of {{ $labels.group }} stands on one of them.
          runbook: Bring back who is missing by `warren groups status {{ $labels.group }}`, or enrol another agent.
          page: docs/alerts.md#warrengroupatrisk

      - alert: WarrenGroupNoQuorum
        expr: |
          max by (group) (warren_group_has_quorum * on (job, instance) group_left (group) warren_agent_info) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.group }} has no quorum: its configuration cannot be changed"
          description: No member that is scraped is in touch with a majority of the voters. Sessions go on, edits are refused.
          runbook: Bring voters back. If the majority is gone for good, `warren recover` on one survivor.
          page: docs/alerts.md#warrengroupnoquorum

      - alert: WarrenResourceUnreachable
        expr: |
          max by (group, resource) (warren_agent_resource_health * on (job, instance) group_left (group) warren_agent_info) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: No member of {{ $labels.group }} reaches the target of {{ $labels.resource }}
          description: Every member judges it down, so the trouble is the target's, or a rule that denies it.
          runbook: Look at the last table of `warren groups status {{ $labels.group }}`, then at the target.
          page: docs/alerts.md#warrenresourceunreachable

  - name: warren-members
    rules:
      - alert: WarrenMemberNoResponse
        expr: max by (group, agent) (warren_gateway_agent_serving) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.agent }} of {{ $labels.group }} does not respond"
          description: None of its tunnels carries data to any gateway. The others take its sessions.
          runbook: See why by `warren groups status {{ $labels.group }}`; look at the agent's log and its way out to the gateway.
          page: docs/alerts.md#warrenmembernoresponse

      - alert: WarrenMemberCutOff
        expr: |
          (warren_group_has_quorum * on (job, instance) group_left (group, agent) warren_agent_info) == 0
          and on (group)
          max by (group) (warren_group_has_quorum * on (job, instance) group_left (group) warren_agent_info) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.agent }} of {{ $labels.group }} is not in touch with its group"
          description: It carries sessions with the configuration that it last had; the others have a majority without it.
          runbook: Let it reach the other members' peer port (7400), and them its own.
          page: docs/alerts.md#warrenmembercutoff

      - alert: WarrenConfigLag
        expr: |
          (
            max by (group) (warren_group_config_revision * on (job, instance) group_left (group) warren_agent_info)
            - on (group) group_right ()
            (warren_group_config_revision * on (job, instance) group_left (group, agent) warren_agent_info)
          ) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.agent }} of {{ $labels.group }} is {{ $value }} revisions behind"
          description: It serves no resource that is newer than what it has applied.
          runbook: It gets the configuration from the other members; see that it reaches them and that its log runs.
          page: docs/alerts.md#warrenconfiglag

      - alert: WarrenLogStopped
        expr: |
          (warren_raft_stopped * on (job, instance) group_left (group, agent) warren_agent_info) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.agent }} of {{ $labels.group }} takes no part in its group"
          description: Its disk is full or has failed, or the group was recovered without it. Sessions go on.
          runbook: Its log says which. Free space, or mend the disk and restart it, or enrol it anew.
          page: docs/alerts.md#warrenlogstopped

      - alert: WarrenLeaderUnsteady
        expr: |
          max by (group) (
            increase(warren_raft_leader_changes_total[15m]) * on (job, instance) group_left (group) warren_agent_info
          ) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} changes its leader again and again"
          description: Edits wait for each election. Members lose sight of each other, or their disks are slow.
          runbook: Compare round trips and disks of its members; over long distances start them with `--profile wan`.
          page: docs/alerts.md#warrenleaderunsteady

      - alert: WarrenSlowDisk
        expr: |
          (
            histogram_quantile(0.99, rate(warren_raft_append_duration_seconds_bucket[10m]))
            * on (job, instance) group_left (group, agent) warren_agent_info
          ) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.agent }} of {{ $labels.group }} takes {{ $value | humanizeDuration }} to write its log"
          description: Slow appends delay edits and make elections.
          runbook: Give the data folder a faster disk, or start the members with `--profile slow-disk`.
          page: docs/alerts.md#warrenslowdisk

  - name: warren-tunnels
    rules:
      - alert: WarrenAgentWithoutTunnel
        expr: |
          (warren_agent_tunnels * on (job, instance) group_left (group, agent) warren_agent_info) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.agent }} of {{ $labels.group }} has no verified tunnel"
          description: The agent runs, and no gateway has carried data through a tunnel of it.
          runbook: Its log says why; `warren_agent_reconnects_total` by `reason` counts it.
          page: docs/alerts.md#warrenagentwithouttunnel

      - alert: WarrenTunnelsUnverified
        expr: |
          sum by (job, instance) (rate(warren_gateway_rejected_total{reason="tunnel_unverified"}[5m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Tunnels to {{ $labels.instance }} come up and carry nothing
          description: Something on the way lets them connect and loses what they carry.
          runbook: Find the proxy or firewall between the agents and {{ $labels.instance }}; the gateway's log names the agents.
          page: docs/alerts.md#warrentunnelsunverified

  - name: warren-sessions
    rules:
      # What callers were refused, not by their target's doing, as a share of what they asked for. A counter that
      # begins with its first failure has no rate yet, and a group that opens nothing has no histogram yet.
      - record: group:warren_opens_failed:rate5m
        expr: sum by (group) (rate(warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}[5m]))
      - record: group:warren_opens_failed:rate30m
        expr: sum by (group) (rate(warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}[30m]))
      - record: group:warren_opens_failed:rate1h
        expr: sum by (group) (rate(warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}[1h]))
      - record: group:warren_opens_failed:rate6h
        expr: sum by (group) (rate(warren_gateway_sessions_total{result=~"no_agent_available|agent_timeout|busy|session_limit|unknown_resource|internal"}[6h]))
      - record: group:warren_opens_failed:ratio_rate5m
        expr: |
          group:warren_opens_failed:rate5m
          / (group:warren_opens_failed:rate5m + (sum by (group) (rate(warren_gateway_session_open_duration_seconds_count[5m])) or group:warren_opens_failed:rate5m * 0))
      - record: group:warren_opens_failed:ratio_rate30m
        expr: |
          group:warren_opens_failed:rate30m
          / (group:warren_opens_failed:rate30m + (sum by (group) (rate(warren_gateway_session_open_duration_seconds_count[30m])) or group:warren_opens_failed:rate30m * 0))
      - record: group:warren_opens_failed:ratio_rate1h
        expr: |
          group:warren_opens_failed:rate1h
          / (group:warren_opens_failed:rate1h + (sum by (group) (rate(warren_gateway_session_open_duration_seconds_count[1h])) or group:warren_opens_failed:rate1h * 0))
      - record: group:warren_opens_failed:ratio_rate6h
        expr: |
          group:warren_opens_failed:rate6h
          / (group:warren_opens_failed:rate6h + (sum by (group) (rate(warren_gateway_session_open_duration_seconds_count[6h])) or group:warren_opens_failed:rate6h * 0))

      # 99.9 % of opens succeed: at 14.4 times the allowed rate a month's budget is spent in two days, at 6 times in five.
      - alert: WarrenOpensFailingFast
        expr: |
          group:warren_opens_failed:ratio_rate5m > 14.4 * 0.001
          and group:warren_opens_failed:ratio_rate1h > 14.4 * 0.001
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the opens to {{ $labels.group }} fail"
          description: Warren refuses callers, fast enough to spend a month's share of failures (0.1 %) in two days.
          runbook: Read the decision of a failed one with `warren sessions list --all --group {{ $labels.group }}` and `warren sessions show ID`.
          page: docs/alerts.md#warrenopensfailingfast

      - alert: WarrenOpensFailingSlowly
        expr: |
          group:warren_opens_failed:ratio_rate30m > 6 * 0.001
          and group:warren_opens_failed:ratio_rate6h > 6 * 0.001
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the opens to {{ $labels.group }} have failed for a while"
          description: Warren refuses callers, enough to spend a month's share of failures (0.1 %) in five days.
          runbook: Read the decision of a failed one with `warren sessions list --all --group {{ $labels.group }}` and `warren sessions show ID`.
          page: docs/alerts.md#warrenopensfailingslowly

      - alert: WarrenTargetsFailing
        expr: |
          sum by (group) (rate(warren_gateway_sessions_total{result=~"refused|timeout|unreachable|dns_failed|denied"}[5m]))
          / (
            sum by (group) (rate(warren_gateway_sessions_total{result=~"refused|timeout|unreachable|dns_failed|denied"}[5m]))
            + (
              sum by (group) (rate(warren_gateway_session_open_duration_seconds_count[5m]))
              or sum by (group) (rate(warren_gateway_sessions_total{result=~"refused|timeout|unreachable|dns_failed|denied"}[5m])) * 0
            )
          ) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the opens to {{ $labels.group }} end at their target"
          description: Targets refuse, do not answer, do not resolve, or rules deny them. Warren itself works.
          runbook: Group by `result`, find the resource with `warren sessions list --all --group {{ $labels.group }}`, look at its target.
          page: docs/alerts.md#warrentargetsfailing

      - alert: WarrenSessionsLost
        expr: |
          sum by (group) (increase(warren_gateway_sessions_total{result=~"tunnel_lost|peer_restarted|unknown|overflow|internal"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} running sessions of {{ $labels.group }} were lost in ten minutes"
          description: Their agent ended, or no tunnel of it came back in time.
          runbook: The reason stands in `warren sessions list --all --group {{ $labels.group }}`; see which agent went away, and why.
          page: docs/alerts.md#warrensessionslost

  - name: warren-processes
    rules:
      - alert: WarrenProcessDown
        expr: up{job=~".*warren.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} at {{ $labels.instance }} cannot be scraped"
          description: The process is gone, frozen, or its metrics address is not reached.
          runbook: Ask its `/livez`; look at the service and its log.
          page: docs/alerts.md#warrenprocessdown

      # Agents have certificates of 7 days and renew them at half of that; a gateway's holds 90 days, the root ten years.
      - alert: WarrenCertificateExpiring
        expr: |
          (warren_agent_certificate_expiry_timestamp_seconds * on (job, instance) group_left (group, agent) warren_agent_info) - time() < 2 * 86400
          or warren_gateway_certificate_expiry_timestamp_seconds{certificate="gateway"} - time() < 14 * 86400
          or warren_gateway_certificate_expiry_timestamp_seconds{certificate="ca"} - time() < 90 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: An agent's and a gateway's should have been renewed by now; the authority's root is replaced by people.
          runbook: An agent's log says why its renewal fails; a gateway's is made anew by a restart; replace the root by docs/gateway.md#replace-the-authoritys-root.
          page: docs/alerts.md#warrencertificateexpiring

      - alert: WarrenCertificateEnds
        expr: |
          (warren_agent_certificate_expiry_timestamp_seconds * on (job, instance) group_left (group, agent) warren_agent_info) - time() < 6 * 3600
          or warren_gateway_certificate_expiry_timestamp_seconds - time() < 86400
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}, or has ended"
          description: From then on nobody takes its connections; with the authority's root, nobody's.
          runbook: Start the agent with a fresh registration token of its group, it keeps its id and its log; restart a gateway; replace the root by docs/gateway.md#replace-the-authoritys-root.
          page: docs/alerts.md#warrencertificateends

      - alert: WarrenIdentityCopied
        expr: max by (group) (warren_gateway_cloned_agents) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} agents of {{ $labels.group }} share their identity with somebody else"
          description: A key of the group is in other hands, or a data folder was restored from a copy. Neither holder gets another certificate.
          runbook: Find the agent with `warren agents list --group {{ $labels.group }}`, revoke it, empty its data folder and enrol it anew.
          page: docs/alerts.md#warrenidentitycopied

      - alert: WarrenAuditIncomplete
        expr: sum by (job, instance, reason) (increase(warren_gateway_audit_entries_dropped_total{reason=~"store_unavailable|evicted"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} entries of the audit were lost by {{ $labels.instance }} within an hour"
          description: The store could not be written (`store`), or there were so many entries that the oldest were deleted before their time (`crowded`).
          runbook: The gateway's log has the entries that were not written; look at the store's disk or database, and at who fills the audit by `warren audit list`.
          page: docs/alerts.md#warrenauditincomplete

      - alert: WarrenSessionLinesLost
        expr: sum by (job, instance, result) (increase(warren_gateway_access_log_entries_total{result=~"dropped|failed"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} lines of sessions were lost by {{ $labels.instance }} within an hour"
          description: The disk did not take them (`failed`), or too slowly (`dropped`). Sessions themselves go on.
          runbook: Look at the disk of the gateway's data directory and of the file that `session_log` names, and at the gateway's log.
          page: docs/alerts.md#warrensessionlineslost

      - alert: WarrenNotificationsFail
        expr: |
          sum by (receiver) (increase(warren_gateway_notifications_total{result=~"failed|dropped"}[30m])) > 0
          and max by (receiver) (warren_gateway_notifications_pending) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.receiver }} does not take messages about trouble"
          description: Webhook or mail server is not reached, or refuses. News for this receiver wait, and are given up after six hours.
          runbook: See why with `warren notifications list`, and try with `warren notifications test {{ $labels.receiver }}`.
          page: docs/alerts.md#warrennotificationsfail

      - alert: WarrenDiskNearlyFull
        expr: warren_data_dir_available_bytes / warren_data_dir_size_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} is left on the data disk of {{ $labels.instance }}"
          description: When it is full, an agent takes no part in its group, and a gateway cannot write its store.
          runbook: Free space on the file system of `--data-dir`, or make it larger.
          page: docs/alerts.md#warrendisknearlyfull

      - alert: WarrenVersionSkew
        expr: count(count by (version) (warren_build_info)) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} versions of Warren run beside each other"
          description: An upgrade has not come to its end.
          runbook: See who runs what with `warren agents list`, and upgrade the rest.
          page: docs/alerts.md#warrenversionskew
