# Example Alertmanager config. Replace the two webhooks with your pager and your ticket queue or chat.
route:
  receiver: ticket
  # One notification for each alert. In a batch, an alert that resolves would send the others again.
  group_by: ["..."]
  group_wait: 30s
  group_interval: 5m
  repeat_interval: 24h
  routes:
    - matchers: [severity="critical"]
      receiver: page

receivers:
  - name: page
    webhook_configs: [{url: "http://127.0.0.1:5001/page"}]
  - name: ticket
    webhook_configs: [{url: "http://127.0.0.1:5001/ticket"}]

inhibit_rules:
  # Without a gateway, the other alerts are out of date.
  - source_matchers: [alertname="WarrenNoGatewayReady"]
    target_matchers: [alertname=~"Warren(Store|Gateway|Site|Resource).+"]
  # So are the other alerts of a site that is down.
  - source_matchers: [alertname="WarrenSiteDown"]
    target_matchers: [alertname=~"Warren(Resource.+|Site(Degraded|AtRisk|NeedsAttention))"]
    equal: [group]
