apiVersion: v2
name: warren-demo
description: A Warren gateway, three agents and a sample target in one namespace, for evaluation
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
dependencies:
  - {name: warren-gateway, version: 0.1.0, condition: warren-gateway.enabled}
  - {name: warren-agent, version: 0.1.0, condition: warren-agent.enabled}
