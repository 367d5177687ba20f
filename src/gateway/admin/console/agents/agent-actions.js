// What operators can do to an agent. `agent` is an agent or a group member, with its `group_id`.

import { encodePath, get, post, put, remove } from '../api.js';
import { confirmDialog, formDialog } from '../ui/dialog.js';
import { el } from '../dom.js';
import { callout, toast } from '../ui/layout.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

/** @typedef {Api.Agent | Api.GroupMember} AnyAgent */

const APPROVAL_CONDITIONS = [
  'awaiting_approval', 'relay_approval_required', 'replacement_approval_required', 'certificate_expired',
];

/** @template {string[]} T @param {AnyAgent} agent @param {T} rest */
const pathOf = (agent, ...rest) => encodePath('agents', agent.id, ...rest);
/** @param {AnyAgent} agent @param {...string} codes */
const hasCondition = (agent, ...codes) => agent.conditions.some(({ code }) => codes.includes(code));
/** @param {Failure} error */
const isLastAgentError = (error) => error.reason === 'last_healthy_agent';

// Whether the agent is waiting for an admin's approval.
/** @param {AnyAgent} agent */
export const needsApproval = (agent) => hasCondition(agent, ...APPROVAL_CONDITIONS);

// Returns the menu items that apply to the agent's state and the user's role. `refresh` runs after each change.
/** @param {AgentInGroup} agent @param {Action} refresh */
export function agentActions(agent, refresh) {
  if (!can('operator') || agent.status === 'revoked') return [];
  const isAdmin = can('admin');
  const hasJoined = !['awaiting_approval', 'awaiting_setup'].includes(agent.status);
  const isOutOfService = hasCondition(agent, 'out_of_service');
  /**
   * @param {string} label
   * @param {(agent: AgentInGroup, refresh: Action) => unknown} action
   * @param {boolean} [danger]
   */
  const item = (label, action, danger) => ({ label, onSelect: () => action(agent, refresh), danger });
  return [
    isAdmin && needsApproval(agent) && item(t`Approve`, approveAgent),
    isAdmin && hasCondition(agent, 'cloned') && item(t`Clear clone flag`, clearClone),
    hasJoined && (isOutOfService ? item(t`Enable`, enableAgent) : item(t`Drain`, drainAgent)),
    hasJoined && item(t`Set weight and tier`, editRouting),
    isAdmin && agent.status === 'no_response' && item(t`Replace`, replaceAgent),
    isAdmin && item(t`Revoke`, revokeAgent, true),
  ].filter(Boolean);
}

// Asks whether to approve the agent.
/** @param {AnyAgent} agent @param {Action} refresh */
export function approveAgent(agent, refresh) {
  formDialog(t`Approve agent ${agent.name}?`, [
    el('p', {}, t`Check that agent ${agent.id} is yours. It will receive the group’s configuration and sessions.`),
  ], t`Approve`, async () => {
    await post(pathOf(agent, 'approve'), {});
    await refresh();
  });
}

// Asks whether to revoke the agent.
/** @param {AnyAgent} agent @param {Action} refresh */
export function revokeAgent(agent, refresh) {
  /** @param {boolean} force */
  const revoke = async (force) => {
    const { removal_error: error } = await remove(pathOf(agent), { force });
    await refresh();
    if (!error) return toast(t`Revoked ${agent.name}.`);
    return callout('warn', t`The agent is revoked, but still counts as a member of its group: ${error}.`, ' ',
      t`The gateway will keep trying to remove it.`);
  };
  const consequence = el('p', {}, t`Agent ${agent.id} permanently loses access, and its open sessions are reset.`, ' ',
    t`This cannot be undone.`);
  confirmDialog(t`Revoke agent ${agent.name}?`, consequence, t`Revoke`, () => revoke(false).catch((error) => {
    if (!isLastAgentError(error)) throw error;
    confirmLastAgent(agent, t`Revoke anyway`, () => revoke(true));
  }));
}

/** @param {AnyAgent} agent @param {Action} refresh */
async function drainAgent(agent, refresh) {
  /** @param {boolean} force */
  const drain = async (force) => {
    await put(pathOf(agent, 'admin-state'), { admin_state: 'draining', force });
    toast(t`${agent.name} accepts no new sessions. Its open sessions can finish. In an hour, quiet database sessions are closed.`);
    await refresh();
  };
  await drain(false).catch((error) => {
    if (!isLastAgentError(error)) throw error;
    confirmLastAgent(agent, t`Drain anyway`, () => drain(true));
  });
}

/** @param {AnyAgent} agent @param {string} label @param {Action} onConfirm */
function confirmLastAgent(agent, label, onConfirm) {
  const consequence = t`Without it, all new sessions in this group will fail.`;
  confirmDialog(t`${agent.name} is the last available agent`, consequence, label, onConfirm);
}

/** @param {AnyAgent} agent @param {Action} refresh */
async function enableAgent(agent, refresh) {
  await put(pathOf(agent, 'admin-state'), { admin_state: 'enabled' });
  toast(t`Enabled ${agent.name}.`);
  await refresh();
}

/** @param {AgentInGroup} agent @param {Action} refresh */
async function editRouting(agent, refresh) {
  const { members } = await get(encodePath('groups', agent.group_id, 'status'));
  const current = members.find(({ id }) => id === agent.id);
  if (!current) throw new Error(t`Agent ${agent.name} is no longer in its group.`);
  formDialog(t`Weight and tier of ${agent.name}`, [
    ['weight', t`Weight`, t`The agent’s share of new sessions within its tier, from 1 to 1000.`,
      { type: 'number', min: 1, max: 1000, value: current.weight, required: true }],
    ['tier', t`Tier`, t`New sessions go to the lowest tier that has an available agent, from 0 to 9.`,
      { type: 'number', min: 0, max: 9, value: current.tier, required: true }],
  ], t`Save`, async (values) => {
    const settings = /** @type {const} */ (['weight', 'tier']);
    for (const name of settings.filter((setting) => Number(values[setting]) !== current[setting])) {
      await put(pathOf(agent, name), { [name]: Number(values[name]) });
    }
    await refresh();
  });
}

/** @param {AnyAgent} agent @param {Action} refresh */
function clearClone(agent, refresh) {
  const consequence = t`First stop the copy and empty its data directory. If the copy is not yours, revoke the agent.`;
  confirmDialog(t`Clear the clone flag of ${agent.name}?`, consequence, t`Clear flag`, async () => {
    await post(pathOf(agent, 'clear-clone'), {});
    await refresh();
  });
}

/** @param {AgentInGroup} agent */
async function replaceAgent(agent) {
  const { addAgent } = await import('./add-agent.js');
  await addAgent(await get(encodePath('groups', agent.group_id)), agent);
}
