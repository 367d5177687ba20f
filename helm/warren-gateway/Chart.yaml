apiVersion: v2
name: warren-gateway
description: The Warren gateway, which gives callers access to private services through on-prem agents
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
keywords: [tunnel, high-availability, raft, agent]
