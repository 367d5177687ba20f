apiVersion: v2
name: warren-agent
description: A highly available group of Warren agents that connects private services to a Warren gateway
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
keywords: [tunnel, high-availability, raft, agent]
