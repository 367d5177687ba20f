# A gateway, three agents, and a database that only the agents can reach. See docs/guides/containers.md for instructions.

x-warren: &warren
  image: ${WARREN_IMAGE:-warren}
  build: .
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  # The drain timeout (30s) plus a margin.
  stop_grace_period: 45s

x-agent: &agent
  <<: *warren
  command: agent
  secrets: [ca, token]
  networks: [cloud, site]
  depends_on:
    gateway: {condition: service_healthy}

x-agent-environment: &agent-environment
  WARREN_URL: https://gateway:8443
  WARREN_CA: /run/secrets/ca
  WARREN_EGRESS_ALLOW: database:5432
  REGISTRATION_JWT: "@/run/secrets/token"

services:
  gateway:
    <<: *warren
    command: gateway
    environment:
      WARREN_LISTEN: 0.0.0.0:8443
      WARREN_PUBLIC_URL: https://gateway:8443
      WARREN_INGRESS_HOST: 0.0.0.0
      # Credentials for running the CLI in this container.
      WARREN_API: https://localhost:8443
      WARREN_TOKEN: "@/var/lib/warren/gateway/admin.token"
      WARREN_CA: /var/lib/warren/gateway/ca.pem
    volumes: ["gateway:/var/lib/warren"]
    networks: [cloud]
    # The endpoint that callers use to reach the database.
    ports: ["127.0.0.1:15432:15432"]

  agent-1:
    <<: *agent
    environment: {<<: *agent-environment, NAME: agent-1, WARREN_PEER_ADVERTISE: "agent-1:7400"}
    volumes: ["agent-1:/var/lib/warren"]
  agent-2:
    <<: *agent
    environment: {<<: *agent-environment, NAME: agent-2, WARREN_PEER_ADVERTISE: "agent-2:7400"}
    volumes: ["agent-2:/var/lib/warren"]
  agent-3:
    <<: *agent
    environment: {<<: *agent-environment, NAME: agent-3, WARREN_PEER_ADVERTISE: "agent-3:7400"}
    volumes: ["agent-3:/var/lib/warren"]

  database:
    image: ${POSTGRES_IMAGE:-postgres:17}
    environment: {POSTGRES_PASSWORD: example}
    networks: [site]

networks:
  cloud: {}
  # An isolated network, reachable only through the agents.
  site: {internal: true}

volumes:
  gateway: {}
  agent-1: {}
  agent-2: {}
  agent-3: {}

# Create these files with the gateway's CLI before you start the agents.
secrets:
  ca: {file: ca.pem}
  token: {file: site-1.jwt}
