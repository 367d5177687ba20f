// The likely fix for each way in which a session or a health check can fail.

import { t } from '../i18n.js';

const REPORT_BUG = t`Report this as a bug, and include the logs of the gateway and the agent.`;

// By outcome code, as listed in docs/reference/status-codes.md.
/** @type {Record<string, string>} */
const FIXES = {
  dns_failed: t`Check the spelling of the target’s host name, and that the agents’ DNS server knows it.`,
  refused: t`Check that the service is running and listens on the target’s port.`,
  timeout: t`Check the target’s address, and any firewall between the agents and the target.`,
  unreachable: t`Check the target’s address, and that the agents have a route to it.`,
  login_failed: t`Check the account, its password and the resource’s TLS settings.`,
  secret_not_allowed: t`Set the secret again with a policy that allows this target, or correct the resource.`,
  target_reset: t`Check the target’s log for a crash, a restart or an idle timeout.`,
  port_closed: t`Repair the target. The port accepts connections again as soon as a health check passes.`,
  denied: t`Allow the target in the group’s destination rules and in each agent’s egress policy.`,
  caller_denied: t`Add the caller’s address to the resource’s allowed networks.`,
  unknown_resource: t`Check the group and resource names that the client uses.`,
  revoked: t`If the caller should still have access, give it a new token.`,
  invalid_token: t`Give the client the caller’s current token. If it is lost, rotate the caller’s token.`,
  token_expired: t`Rotate the caller’s token, and give the new token to the client.`,
  missing_token: t`Use the caller’s token as the password.`,
  resource_not_allowed: t`Add the resource to the caller’s allowed resources.`,
  permission_denied: t`Connect with a caller’s token, or as a user with the operator role.`,
  ambiguous_resource: t`Name the resource in full, as CUSTOMER/GROUP/RESOURCE.`,
  not_a_database: t`Connect with a client for the resource’s protocol.`,
  hostname_required: t`Use the resource’s host name instead of its port.`,
  store_unavailable: t`Restore the gateway’s connection to its database.`,
  no_tunnel: t`Check that the agent is running and can connect to the gateway.`,
  no_agent_available: t`Start or enable at least one of the group’s agents.`,
  agent_timeout: t`Check the load on the agent’s host, and its link to the gateway.`,
  busy: t`Raise the agent’s session limits, or add an agent.`,
  max_sessions: t`Close other sessions, or raise the resource’s session limit.`,
  session_limit: t`Raise the gateway’s session limit, or add a gateway.`,
  draining: t`Reconnect. New sessions use the other agents.`,
  stopping: t`Reconnect through another gateway, or wait for this one to restart.`,
  tunnel_lost: t`Check that the agent is running, and its link to the gateway. New sessions use the other agents.`,
  peer_restarted: t`Reconnect. If the restart was not planned, check the agent’s log.`,
  overflow: REPORT_BUG,
  internal: REPORT_BUG,
};

// Matches the errors with which targets reject a user name or password.
export const REJECTED_LOGIN =
  /password authentication failed|access denied for user|login failed for user|invalid credentials/i;

// A health check has only a message, and one code can have several causes. These patterns take precedence.
/** @type {[pattern: RegExp, fix: string][]} */
const FIXES_BY_MESSAGE = [
  [/failed to resolve/, FIXES.dns_failed],
  [REJECTED_LOGIN, t`The target rejected the user name or password. Set the secret again with the current password.`],
  [/refused the connection/, FIXES.refused],
];

// Returns a sentence that says what to do about a failure, or '' if there is no advice.
/** @param {string} code */
export function likelyFix(code, message = '') {
  const [, fix] = FIXES_BY_MESSAGE.find(([pattern]) => pattern.test(message)) ?? [];
  return fix ?? (Object.hasOwn(FIXES, code) ? FIXES[code] : '');
}
