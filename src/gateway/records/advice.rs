//! The likely fix for each way in which a session or a test can fail.

/// Returns what to do about the outcome with this code, in the style of a condition's advice. The
/// text is empty if there is nothing to say.
pub fn advice_for_outcome(code: &str) -> &'static str {
    match code {
        "dns_failed" => {
            "check the spelling of the target's host name, and that the agents' DNS server knows it"
        }
        "refused" => "check that the service is running and listens on the target's port",
        "timeout" => {
            "check the target's address, and any firewall between the agents and the target"
        }
        "unreachable" => "check the target's address, and that the agents have a route to it",
        "login_failed" => "check the account, its password and the resource's TLS settings",
        "login_unavailable" => {
            "retry; if it keeps failing, check the target's log and the source of the secret"
        }
        "secret_not_allowed" => {
            "set the secret again with a policy that allows this target, or correct the resource"
        }
        "target_reset" => "check the target's log for a crash, a restart or an idle timeout",
        "port_closed" => {
            "repair the target; the port accepts connections again as soon as a health check passes"
        }
        "denied" => {
            "allow the target in the group's destination rules and in each agent's egress policy"
        }
        "caller_denied" => "add the caller's address to the resource's allowed networks",
        "unknown_resource" => "check the group and resource names that the client uses",
        "revoked" => "if the caller should still have access, give it a new token",
        "invalid_token" => {
            "give the client the caller's current token; if it is lost, rotate the caller's token"
        }
        "token_expired" => "rotate the caller's token, and give the new token to the client",
        "missing_token" => "use the caller's token as the password",
        "resource_not_allowed" => "add the resource to the caller's allowed resources",
        "permission_denied" => "connect with a caller's token, or as a user with the operator role",
        "ambiguous_resource" => "name the resource in full, as CUSTOMER/GROUP/RESOURCE",
        "not_a_database" => "connect with a client for the resource's protocol",
        "hostname_required" => "use the resource's host name instead of its port",
        "store_unavailable" => "restore the gateway's connection to its database",
        "no_tunnel" => "check that the agent is running and can connect to the gateway",
        "no_agent_available" => "start or enable at least one of the group's agents",
        "agent_timeout" => "check the load on the agent's host, and its link to the gateway",
        "busy" => "raise the agent's session limits, or add an agent",
        "max_sessions" => "close other sessions, or raise the resource's session limit",
        "session_limit" => "raise the gateway's session limit, or add a gateway",
        "draining" => "reconnect; new sessions use the other agents",
        "stopping" => "reconnect through another gateway, or wait for this one to restart",
        "tunnel_lost" => {
            "check that the agent is running, and its link to the gateway; new sessions use the other agents"
        }
        "peer_restarted" => "reconnect; if the restart was not planned, check the agent's log",
        "overflow" | "internal" => {
            "report this as a bug, and include the logs of the gateway and the agent"
        }
        _ => "",
    }
}
