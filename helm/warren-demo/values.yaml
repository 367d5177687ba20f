# Default values for warren-demo. The two sections below take the values of their charts.

global:
  warren:
    image: {repository: warren}

warren-gateway:
  enabled: true
  fullnameOverride: warren-gateway
  publicUrl: https://warren-gateway
  service: {type: ClusterIP}
  persistence: {keep: false}
  callers: {services: [{name: hello, port: 8080, targetPort: 8080}]}
  apply:
    document:
      groups:
        demo:
          resources:
            hello: {target: "warren-sample:8080", listen: 8080, callers: open}
          service_accounts:
            - {cluster: local, name: warren-agent}

warren-agent:
  enabled: true
  fullnameOverride: warren-agent
  gateways: [https://warren-gateway]
  ca: {publishedConfigMap: warren-gateway-ca}
  persistence: {enabled: false}
  config: {egress: {allow: ["warren-sample:8080"]}}
