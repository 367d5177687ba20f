# Prometheus rules for Warren. They need only the gateways' metrics, scraped at least every 30 seconds.
# Setup: docs/guides/monitoring.md. Runbooks: docs/reference/alerts.md.
#
# Four patterns recur:
# - `max without (instance, ...)` merges the gateways. It keeps the labels that you chose in `metrics_labels`.
# - An alert that reads ALERTS keeps firing, with the same labels, until there is evidence of a recovery.
# - A long window has a short one beside it. The long one is still full after a repair, so a hiccup would notify again.
# - Errors and causes are in the annotations, because a changed label would notify again.
groups:
  # One group, because each rule uses the results of those before it.
  - name: warren
    # Thresholds below count evaluations: 4 are one minute.
    interval: 15s
    rules:
      # ---- What the gateways report

      - record: warren:gateways_ready
        expr: sum(warren_gateway_ready) or vector(0)

      # Gateways that their peers see, but Prometheus does not.
      - record: warren:gateways_unscraped
        expr: max(warren_gateway_peers) + 1 - count(warren_gateway_ready) > 0

      # Without their store, gateways cannot tell each other that none of them has a group's agents. Prometheus can.
      - record: warren:group_without_tunnels
        expr: |
          sum by (group) (warren_gateway_tunnels and on (group) warren_gateway_group_state{reason="agents_elsewhere"}) == 0
          unless on () warren:gateways_unscraped

      # Each group's worst state at any gateway. The value is as in the next rule, and highest for a site that is down.
      - record: warren:group_state
        expr: |
          topk by (group) (1, max without (instance, job, namespace, service, endpoint, pod, container, node) (
            0 * warren_gateway_group_state{site="down"} + 3.5
            or 0 * warren_gateway_group_state{severity="critical"} + 3
            or 0 * warren_gateway_group_state{severity="warning"} + 1
            or 0 * warren_gateway_group_state{reason!="agents_elsewhere"}
            or 0 * label_replace(label_replace(label_replace(
              warren_gateway_group_state{reason="agents_elsewhere"} and on (group) warren:group_without_tunnels,
              "site", "down", "", ""), "state", "down", "", ""), "severity", "critical", "", "") + 3.5
          ))
          and on () warren:gateways_ready > 0

      # 0: info, 1: warning, 2: not reported, 3: critical. A group that disappears while all gateways report was deleted.
      - record: warren:group_severity
        expr: |
          floor(max by (group) (warren:group_state))
          or 2 * group by (group) (
            warren_gateway_group_state
            or last_over_time(warren:group_severity[1m]) and on () (warren:gateways_ready == 0 or warren:gateways_unscraped)
          )

      # The groups of which no gateway can currently say whether their agents and resources have recovered.
      - record: warren:group_unobserved
        expr: group by (group) (warren:group_severity == 2 or warren:group_state{site="down"})

      # The resources that have a problem of their own, and have not opted out of alerts.
      - record: warren:resource_problem
        expr: |
          topk by (group, resource) (1,
            max without (instance, job, namespace, service, endpoint, pod, container, node) (
              0 * warren_gateway_resource_state{alerts!="none", severity="critical", reason!="no_agents_serving"} + 3
              or 0 * warren_gateway_resource_state{alerts!="none", severity="warning"} + 1
            )
          )
          and on () warren:gateways_ready > 0

      - record: warren:condition
        expr: |
          topk by (group, agent, resource, condition) (1, group by (group, agent, resource, condition, severity, detail) (
            warren_gateway_group_condition or warren_gateway_agent_condition or warren_gateway_resource_condition
          ))

      # ---- Availability

      # 0 while the whole group is down or no gateway is ready. Intended and unknown states have no samples, nor
      # has a site that has never worked.
      - record: warren:group_up
        expr: |
          0 * group by (group) (warren:group_state{group!="", state="down", severity="critical"})
          or group by (group) (warren:group_state{group!="", state=~"healthy|at_risk|degraded"})
          or 0 * last_over_time(warren:group_up[1m]) and on () warren:gateways_ready == 0

      # The same, but also 0 while any of the group's resources fails.
      - record: warren:group_available
        expr: label_replace(warren:group_up * (warren:group_severity != bool 3), "customer", "$1", "group", "(.+)/.+")

      - record: warren:customer_available
        expr: avg by (customer) (warren:group_available{customer!=""})

      # 1 while a resource fails although its group is up. Idle resources have no series while they work, so their
      # availability is that of warren:group_up, less this.
      - record: warren:resource_failing
        expr: |
          max by (group, resource) (
            warren_gateway_resource_state{alerts!="none", severity="critical"} or 0 * warren_gateway_resource_state
          )
          * on (group) group_left () warren:group_up

      # ---- Burn rates

      # 1 while something is down, and for half an hour afterward 0 while it is seen to be up. `subject` says what it is.
      - record: warren:down
        expr: |
          label_replace(group(
            warren_gateway_condition{condition=~"store_(unreachable|stalled|read_only)"}
            and on (job, instance) warren_gateway_ready == 1
          ), "subject", "store", "", "")
          or label_replace(group by (condition) (
            warren_gateway_condition{severity="critical", condition!~"store_.+"}
          ), "subject", "gateway", "", "")
          or label_replace(group by (group) (warren:group_state{site="down"}), "subject", "site", "", "")
          or label_replace(group by (group, resource) (warren:resource_problem{severity="critical"}), "subject", "resource", "", "")
          or 0 * (max_over_time(warren:down[30m]) == 1)
            unless on (group) warren:group_unobserved
            and on () warren:gateways_ready > 0

      # What is down now, and uses up the error budget of a 99% objective too fast. Each long window has a short one,
      # which shows that the loss is still going on. The first pair sees an outage (40 times the budget: 2 minutes of
      # 5), and the second a fault that comes and goes (10 times: 3 minutes of 30).
      - record: warren:burning
        expr: |
          warren:down == 1 and (
            sum_over_time(warren:down[5m]) > 8 and sum_over_time(warren:down[1m]) >= 2
            or sum_over_time(warren:down[30m]) > 12 and sum_over_time(warren:down[5m]) >= 2
          )

      # What has not stayed up for a minute, or for five if it has failed repeatedly. A gateway that has restarted
      # needs a few minutes to notice its own faults again.
      - record: warren:unrecovered
        expr: |
          max_over_time(warren:down[1m]) == 1
          or max_over_time(warren:down[5m]) == 1 and resets(warren:down[30m]) > 1
          or max_over_time(warren:down{subject="gateway"}[5m]) == 1

      # ---- The service: for the vendor's on-call engineer

      - alert: WarrenNoGatewayReady
        expr: |
          warren:gateways_ready == 0
          or group(ALERTS{alertname="WarrenNoGatewayReady", alertstate="firing"})
            and min_over_time(warren:gateways_ready[1m]) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No gateway is ready
          description: >-
            Callers cannot reach any resource, or Prometheus cannot scrape any gateway.
            Likely fix: start the gateways, and read their logs.
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrennogatewayready

      - alert: WarrenStoreUnavailable
        expr: |
          group(
            warren:burning{subject="store"}
            or ALERTS{alertname="WarrenStoreUnavailable", alertstate="firing"}
              and on () (warren:unrecovered{subject="store"} or min_over_time(warren:gateways_ready[1m]) == 0)
          )
        labels: {severity: critical}
        annotations:
          summary: The gateways cannot use their database
          description: >-
            New leases, enrollment and admin changes fail for all customers.
            {{- range query "topk(1, warren_gateway_condition{condition=~'store_(unreachable|stalled|read_only)'})" }}
            {{- $detail := .Labels.detail }}
            {{- range printf "topk(1, warren_gateway_condition_info{condition=%q})" .Labels.condition | query }}
            The {{ .Labels.summary }}: {{ $detail }}. Likely fix: {{ .Labels.advice }}.{{ end }}{{ end }}
          console_url: &gateways_page '{{ range query "topk(1, warren_gateway_console_info)" }}{{ .Labels.url }}#/gateways{{ end }}'
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrenstoreunavailable

      - alert: WarrenGatewayCritical
        expr: |
          group by (condition) (
            warren:burning{subject="gateway"}
            or ALERTS{alertname="WarrenGatewayCritical", alertstate="firing"}
              and on (condition) warren:unrecovered{subject="gateway"}
            or ALERTS{alertname="WarrenGatewayCritical", alertstate="firing"}
              and on () min_over_time(warren:gateways_ready[1m]) == 0
          )
        labels: {severity: critical}
        annotations:
          summary: &gateway_summary >-
            A gateway reports:
            {{ range printf "topk(1, last_over_time(warren_gateway_condition_info{condition=%q}[30m]))" $labels.condition | query -}}
            {{ .Labels.summary }}{{ else }}{{ $labels.condition }}{{ end }}
          description: &gateway_description >-
            {{ range printf "topk(3, warren_gateway_condition{condition=%q})" $labels.condition | query -}}
            Reported by {{ .Labels.instance }}{{ with .Labels.detail }}: {{ . }}{{ end }}. {{ end }}
            {{- range printf "topk(1, last_over_time(warren_gateway_condition_info{condition=%q}[30m]))" $labels.condition | query -}}
            Likely fix: {{ .Labels.advice }}.{{ end }}
          console_url: *gateways_page
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengatewaycritical

      - alert: WarrenGatewayWarning
        expr: |
          group by (condition) (
            warren_gateway_condition{severity="warning", condition!="tokens_expiring"}
            or ALERTS{alertname="WarrenGatewayWarning", alertstate="firing"}
              and on (condition) last_over_time(warren_gateway_condition[1m])
            or ALERTS{alertname="WarrenGatewayWarning", alertstate="firing"}
              and on () min_over_time(warren:gateways_ready[1m]) == 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: *gateway_summary
          description: *gateway_description
          console_url: *gateways_page
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengatewaywarning

      - alert: WarrenGatewayNotScraped
        expr: max(last_over_time(warren:gateways_unscraped[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus does not scrape every running gateway
          description: >-
            Groups that are connected only to the missing gateways are not monitored.
            Likely fix: add every gateway to Prometheus's targets.
          console_url: *gateways_page
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrengatewaynotscraped

      - alert: WarrenNotificationsFailing
        expr: |
          max by (receiver) (max_over_time(warren_gateway_notifications_pending[1m])) > 0
          unless sum by (receiver) (increase(warren_gateway_notifications_total{result="sent"}[15m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Notifications do not reach {{ $labels.receiver }}
          description: Notifications are waiting, and none was delivered recently. Run `warren notifications list` to see the error.
          console_url: '{{ range query "topk(1, warren_gateway_console_info)" }}{{ .Labels.url }}#/notifications{{ end }}'
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrennotificationsfailing

      # The entries that an unavailable store has missed are in the gateway's log.
      - alert: WarrenLogEntriesDropped
        expr: |
          sum(
            increase(warren_gateway_audit_entries_dropped_total{reason="evicted"}[15m])
            or increase(warren_gateway_access_log_entries_total{result!="written"}[15m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: A gateway dropped audit or access log entries
          description: "Sessions continue, but the logs are incomplete. Likely fix: free space on the access log's disk."
          console_url: *gateways_page
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrenlogentriesdropped

      # A gateway that restarts forgets which tokens were used, so only a rotation or the expiry resolves this.
      - alert: WarrenTokenExpiring
        expr: |
          max by (kind, name) (last_over_time(warren_gateway_token_expiry_timestamp_seconds[1m]))
          and (
            group by (kind, name) (warren_gateway_token_expiry_timestamp_seconds{in_use="true"})
            or group by (kind, name) (ALERTS{alertname="WarrenTokenExpiring", alertstate="firing"})
          )
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.kind }} token {{ $labels.name }} is due for rotation
          description: >-
            The token is in use, and is valid until {{ humanizeTimestamp $value }}.
            Likely fix: rotate it, and give the new token to whatever uses it.
          console_url: >-
            {{ range query "topk(1, warren_gateway_console_info)" }}{{ .Labels.url }}#/
            {{- if eq $labels.kind "registration" }}token{{ else }}{{ $labels.kind }}{{ end }}s{{ end }}
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrentokenexpiring

      # ---- A site: for the vendor's support, and then the site's admin

      - alert: WarrenSiteDown
        expr: |
          group without (alertname, alertstate, severity) (ALERTS{alertname="WarrenSiteDown", alertstate="firing"})
            and on (group) (warren:unrecovered{subject="site"} or last_over_time(warren:group_unobserved[1m]))
          or on (group) group without (state, severity, reason, site) (warren:group_state)
            and on (group) warren:burning{subject="site"}
        labels: {severity: critical}
        annotations:
          summary: No agent of {{ or $labels.group "a group" }} is available
          description: &site_description >-
            {{ range printf "warren:group_state{group=%q}" $labels.group | query -}}
            {{ if eq .Labels.site "down" }}Callers cannot reach any resource of the site.
            {{- else if eq .Labels.site "degraded" }}Sessions continue, but config changes do not take effect.
            {{- else if eq .Labels.site "at_risk" }}Sessions continue, but one more failure could stop them, or block config changes.
            {{- else }}The site is serving sessions at the moment.{{ end }}
            {{- else }}No gateway reports on the site.{{ end }}
            {{- range printf "topk(8, warren:condition{group=%q, resource='', severity!='info'} or warren:condition{group=%q, condition='config_pending'})" $labels.group $labels.group | query | sortByLabel "agent" }}
            {{- $found := .Labels }}
            {{- range printf "topk(1, warren_gateway_condition_info{condition=%q})" $found.condition | query }}
            {{ with $found.agent }}Agent {{ . }}{{ else }}The group{{ end }}: {{ .Labels.summary }}{{ with $found.detail }}: {{ . }}{{ end }}.
            Likely fix: {{ .Labels.advice }}.{{ end }}{{ end }}
          console_url: &group_page >-
            {{ range query "topk(1, warren_gateway_console_info)" }}{{ .Labels.url }}#/groups/{{ urlquery $labels.group }}{{ end }}
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrensitedown

      - alert: WarrenSiteDegraded
        expr: |
          group without (alertname, alertstate, severity) (ALERTS{alertname="WarrenSiteDegraded", alertstate="firing"})
            and on (group) (last_over_time(warren:group_state{site="degraded"}[1m]) or on (group) last_over_time(warren:group_unobserved[1m]))
          or on (group) group without (state, severity, reason, site) (warren:group_state{site="degraded"})
            and on (group) sum by (group) (count_over_time(warren:group_state{site="degraded"}[15m])) > 20
            and on (group) sum by (group) (count_over_time(warren:group_state{site="degraded"}[2m])) > 2
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.group "A group" }} cannot change its config'
          description: *site_description
          console_url: *group_page
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrensitedegraded

      - alert: WarrenSiteAtRisk
        expr: |
          group without (alertname, alertstate, severity) (ALERTS{alertname="WarrenSiteAtRisk", alertstate="firing"})
            and on (group) (last_over_time(warren:group_state{site!=""}[1m]) or on (group) last_over_time(warren:group_unobserved[1m]))
          or on (group) group without (state, severity, reason, site) (warren:group_state{site="at_risk"})
            and on (group) sum by (group) (count_over_time(warren:group_state{site="at_risk"}[15m])) > 20
            and on (group) sum by (group) (count_over_time(warren:group_state{site="at_risk"}[2m])) > 2
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.group "A group" }} has lost redundancy'
          description: *site_description
          console_url: *group_page
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrensiteatrisk

      # The warnings of agents and groups, except those that only explain another alert.
      - record: warren:site_warning
        expr: |
          group by (group, condition) (
            warren:condition{resource="", severity="warning", condition!~"no_quorum|config_rolled_back|fewer_agents_than_expected"}
            unless (
              warren:condition{condition=~"no_tunnel|replaced|not_joined|peers_unreachable|config_behind|resynchronizing"}
                and on (group) warren:group_state{site!=""}
              or warren:condition{condition=~"logins_suspended|targets_unreachable|ejected"}
                and on (group) warren:resource_problem
            )
          )
          unless on (group) warren:group_unobserved

      - alert: WarrenSiteNeedsAttention
        expr: |
          group without (alertname, alertstate, severity) (ALERTS{alertname="WarrenSiteNeedsAttention", alertstate="firing"})
            and on (group) (last_over_time(warren:site_warning[1m]) or on (group) last_over_time(warren:group_unobserved[1m]))
          or on (group) group without (state, severity, reason, site) (warren:group_state)
            and on (group) (
              warren:site_warning
              and count_over_time(warren:site_warning[30m]) > 60 and count_over_time(warren:site_warning[2m]) > 2
            )
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.group "A group" }} has a warning that does not affect callers yet'
          description: *site_description
          console_url: *group_page
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrensiteneedsattention

      # ---- A resource: for the site's admin, or the application's developers

      - alert: WarrenResourceDown
        expr: |
          group without (alertname, alertstate, severity) (ALERTS{alertname="WarrenResourceDown", alertstate="firing"})
            and on (group, resource) (
              warren:unrecovered{subject="resource"} or last_over_time(warren_gateway_resource_state{reason="not_checked"}[1m])
            )
          or group without (alertname, alertstate, severity) (ALERTS{alertname="WarrenResourceDown", alertstate="firing"})
            and on (group) last_over_time(warren:group_unobserved[1m])
          or on (group, resource) group without (state, severity, reason, target) (warren:resource_problem)
            and on (group, resource) warren:burning{subject="resource"}
        labels: {severity: critical}
        annotations:
          summary: '{{ or $labels.resource "A resource" }} of {{ or $labels.group "a group" }} is down'
          description: &resource_description >-
            {{ range printf "warren:resource_problem{group=%q, resource=%q}" $labels.group $labels.resource | query -}}
            {{ if eq .Labels.reason "never_worked" }}The resource has never worked, so its setup is probably unfinished.
            {{- else if eq .Labels.state "down" }}Callers cannot use the resource, although the site's agents are connected.
            {{- else if eq .Labels.state "degraded" }}Most of the resource's sessions fail.
            {{- else if eq .Labels.reason "one_agent_serving" }}Only one agent can still serve the resource.
            {{- else if eq .Labels.reason "only_health_checks_failing" }}Sessions succeed, but the resource's health check fails.
            {{- else }}Sessions continue, but the resource has lost redundancy.{{ end }}
            {{- with .Labels.target }} Target: {{ . }}.{{ end }}
            {{- else }}The resource has failed within the last minutes, and has not been seen to stay up since.{{ end }}
            {{- range printf "topk(3, warren:condition{group=%q, resource=%q, severity!='info'})" $labels.group $labels.resource | query }}
            {{- $detail := .Labels.detail }}
            {{- range printf "topk(1, warren_gateway_condition_info{condition=%q})" .Labels.condition | query }}
            Cause: {{ .Labels.summary }}{{ with $detail }}: {{ . }}{{ end }}.
            Likely fix: {{ .Labels.advice }}
            {{- with .Labels.command }} (run `{{ reReplaceAll "{group}" $labels.group . | reReplaceAll "{resource}" $labels.resource }}`){{ end }}.
            {{- end }}{{ end }}
          console_url: &resource_page >-
            {{ range query "topk(1, warren_gateway_console_info)" }}{{ .Labels.url }}#/groups/
            {{- urlquery $labels.group }}/resources/{{ $labels.resource }}{{ end }}
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrenresourcedown

      # If the whole site has only one agent left, WarrenSiteAtRisk says so once.
      - record: warren:resource_warning
        expr: |
          group by (group, resource) (
            warren:resource_problem{severity="warning"}
            unless (warren:resource_problem{reason="one_agent_serving"} and on (group) warren:group_state{site!=""})
            or warren:condition{resource!="", severity="warning"}
              unless on (group, resource) (warren:resource_problem or on (group, resource) warren_gateway_resource_state{alerts="none"})
          )

      - alert: WarrenResourceWarning
        expr: |
          group without (alertname, alertstate, severity) (ALERTS{alertname="WarrenResourceWarning", alertstate="firing"})
            and on (group, resource) (last_over_time(warren:resource_warning[1m]) or warren:unrecovered{subject="resource"})
          or group without (alertname, alertstate, severity) (ALERTS{alertname="WarrenResourceWarning", alertstate="firing"})
            and on (group) last_over_time(warren:group_unobserved[1m])
          or on (group, resource) group without (state, severity, reason, target) (
            warren:resource_problem or on (group, resource) warren:resource_warning
          )
            and on (group, resource) (
              warren:resource_warning
              and count_over_time(warren:resource_warning[30m]) > 60 and count_over_time(warren:resource_warning[2m]) > 2
            )
            unless on (group, resource) ALERTS{alertname="WarrenResourceDown"}
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.resource "A resource" }} of {{ or $labels.group "a group" }} needs attention'
          description: *resource_description
          console_url: *resource_page
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrenresourcewarning

      # ---- An application: judged here, from plain counters

      # The requests that each application has served in the last minute.
      - record: warren:resource_served
        expr: |
          sum by (group, resource) (increase(warren_gateway_resource_responses_total{class=~"success|client_error"}[1m]))

      # All requests in the last minute, except those that the resource's state accounts for and those that were none,
      # such as port checks. If those are the majority, the rest may be only sessions that span two scrapes.
      - record: warren:resource_requests
        expr: |
          sum by (group, resource) (
            increase(warren_gateway_resource_sessions_total{outcome=~"opened|abandoned"}[1m])
            or increase(warren_gateway_resource_rejected_total[1m])
            or -increase(warren_gateway_resource_responses_total{class=~"unused|reset|unavailable"}[1m])
          )
          > 0.5 + sum by (group, resource) (increase(warren_gateway_resource_responses_total{class=~"unused|reset|unavailable"}[1m]))

      # When each application last served a request. That is remembered for 8 days.
      - record: warren:resource_last_served
        expr: |
          time() * group by (group, resource) (
            warren:resource_served > 0
            or warren_gateway_resource_responses_total{class=~"success|client_error"} > 0
              unless on (group, resource) last_over_time(warren:resource_last_served[15m])
          )
          or last_over_time(warren:resource_last_served[15m]) > time() - 8 * 86400

      # The first window is for steady traffic, and the second for a job that runs every few minutes. Either needs requests in
      # more than three of its minutes, so that one burst is not enough.
      - alert: WarrenResourceErrors
        expr: |
          group without (alertname, alertstate, severity) (ALERTS{alertname="WarrenResourceErrors", alertstate="firing"})
            and on (group, resource) last_over_time(warren_gateway_resource_sessions_total{alerts!="none"}[5m])
            unless on (group, resource) (
              warren:resource_served > 0.1 * warren:resource_requests
              or warren:resource_served > 0 unless warren:resource_requests
              or warren_gateway_resource_state{state=~"paused|locked|disabled"}
            )
          or on (group, resource) group without (instance, job, namespace, service, endpoint, pod, container, node, outcome) (
            warren_gateway_resource_sessions_total{alerts!="none"}
          )
            and on (group, resource) (
              warren:resource_served < 0.1 * warren:resource_requests
              and warren:resource_last_served
              and (
                count_over_time(warren:resource_requests[4m]) > 13
                  and sum_over_time(warren:resource_served[4m]) < 0.1 * sum_over_time(warren:resource_requests[4m])
                or count_over_time(warren:resource_requests[1h]) > 13
                  and sum_over_time(warren:resource_served[1h]) < 0.1 * sum_over_time(warren:resource_requests[1h])
              )
            )
            unless on (group, resource) (
              max_over_time(warren:down{subject="resource"}[5m]) == 1
              or warren_gateway_resource_state{state=~"paused|locked|disabled"}
            )
            unless on (group) max_over_time(warren:down{subject="site"}[5m]) == 1
        labels: {severity: warning}
        annotations:
          summary: Nearly all requests to {{ $labels.resource }} of {{ $labels.group }} fail or go unanswered
          description: >-
            The resource used to serve requests, and is not known to be down.
            {{- $resource := printf "group=%q, resource=%q" $labels.group $labels.resource }}
            {{- range printf "topk(1, last_over_time(warren_gateway_resource_state{%s, target!=''}[15m]))" $resource | query }}
            Target: {{ .Labels.target }}.{{ end }}
            {{- $rejected := printf "sum by (reason) (increase(warren_gateway_resource_rejected_total{%s}[4m])) > 0" $resource | query }}
            {{- $errors := printf "sum by (class) (increase(warren_gateway_resource_responses_total{%s, class=~'refused|server_error'}[4m])) > 0" $resource | query }}
            {{- range $rejected }}
            The gateway has recently rejected {{ printf "%.0f" .Value }} callers with `{{ .Labels.reason }}`.{{ end }}
            {{- if $rejected }} Likely fix: give the caller a valid token, or raise the limit that it meets.{{ end }}
            {{- range $errors }}
            {{ if eq .Labels.class "refused" -}}
            The application has recently refused {{ printf "%.0f" .Value }} requests with 401, 403, 407 or 429.
            Likely fix: renew the credential that it gets, or check that account's permissions and rate limit.
            {{- else -}}
            The application has recently answered {{ printf "%.0f" .Value }} requests with a status such as 500.
            Likely fix: find the error in the application's log.{{ end }}{{ end }}
            {{- $abandoned := printf "sum(increase(warren_gateway_resource_sessions_total{%s, outcome='abandoned'}[4m])) > 0" $resource | query }}
            {{- if $abandoned }}
            Callers give up before their sessions open. Likely fix: check for a firewall that drops packets to the target.
            {{- else if not (or $rejected $errors) }}
            Sessions get no response. Likely fix: restart the target if it is frozen, and give the resource a health
            check that speaks its protocol.{{ end }}
          console_url: *resource_page
          runbook_url: https://docs.example.com/warren/reference/alerts.html#warrenresourceerrors
