//! Networking that the gateway and the agent share: TLS and HTTP clients, the dialer and limiters.
