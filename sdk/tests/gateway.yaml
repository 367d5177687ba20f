# The config of the gateway that the SDKs are tested against.
webhooks:
  allowed_networks: [127.0.0.0/8]
