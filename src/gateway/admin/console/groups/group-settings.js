// The tab that shows a group's settings, and edits, recovers or deletes the group.

import { encodePath, patch, post, remove } from '../api.js';
import { confirmDialog, formDialog } from '../ui/dialog.js';
import { actionButton, el, relativeTime, table } from '../dom.js';
import { groupName } from './group-table.js';
import { card, facts, toast } from '../ui/layout.js';
import { liveView } from '../live.js';
import { expectedAgentsField, metadataChanges, metadataFacts, metadataFields } from '../ui/metadata.js';
import { go } from '../router.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

/** @param {Api.Group} group */
const pathOf = (group) => encodePath('groups', group.id);

// Returns the tab's content.
/** @param {Api.Group} initial */
export function settingsTab(initial) {
  /** @param {Read} read */
  const load = (read) => Promise.all([read(pathOf(initial)), read(`${pathOf(initial)}/status`)]);
  /** @type {View} */
  const view = liveView(load, ([group, status]) => {
    /** @param {string} label @param {(group: Api.Group, refresh: Action) => unknown} open @param {string} [kind] */
    const button = (label, open, kind) => actionButton(label, () => open(group, view.refresh), { kind });
    const needsRecovery = status.conditions.some(({ code }) => code === 'no_quorum');
    return [
      card({ title: t`Details`, actions: can('operator', 'customer') && button(t`Edit group`, edit) }, facts([
        [t`ID`, el('code', {}, group.id)],
        [t`Customer`, group.customer],
        ...metadataFacts(group),
        [t`Expected agents`, group.expected_agents || t`Not set`],
        [t`Config revision`, String(status.revision)],
        [t`Bandwidth limit`, status.bandwidth],
        [t`Created`, relativeTime(group.create_time)],
      ])),
      card({
        title: t`Recovery`,
        description: needsRecovery
          ? t`The group has lost quorum. Recover it only if the missing agents are gone for good.`
          : t`If most agents are ever lost for good, you can restore quorum from a surviving agent here.`,
        actions: needsRecovery && can('admin') && button(t`Recover group`, recover, 'quiet danger'),
      }),
      can('admin', 'customer') && card({
        title: t`Deletion`,
        description: t`Deleting the group revokes its agents and registration tokens, and closes its ports.`,
        actions: button(t`Delete group`, deleteGroup, 'quiet danger'),
      }),
    ];
  });
  return view;
}

/** @param {Api.Group} group @param {Action} refresh */
function edit(group, refresh) {
  formDialog(t`Edit group`, [expectedAgentsField(group), ...metadataFields(group)], t`Save`, async (values) => {
    await patch(pathOf(group), { ...metadataChanges(group, values), expected_agents: Number(values.expected_agents) });
    await refresh();
  });
}

/** @param {Api.Group} group @param {Action} refresh */
async function recover(group, refresh) {
  const path = /** @type {const} */ (`${pathOf(group)}/recover`);
  const plan = await post(path, { dry_run: true });
  const survivor = /** @type {Api.RecoveryCandidate} */ (plan.agents.find(({ id }) => id === plan.survivor));
  const consequence = [
    el('p', {}, t`${survivor.name} will continue as the only voter. The others rejoin if they come back.`),
    table(t`Agents`, [
      [t`Agent`, (agent) => agent.name],
      [t`Connected`, (agent) => (agent.connected ? t`Yes` : t`No`)],
      [t`Config revision`, (agent) => agent.connected && String(agent.revision), 'number'],
    ], plan.agents),
    plan.behind && el('p', {},
      t`${survivor.name} lacks changes up to revision ${plan.acknowledged_revision}. The gateway will install them.`),
  ];
  confirmDialog(t`Recover group ${groupName(group)}?`, consequence, t`Recover`, async () => {
    await post(path, { agent: survivor.id });
    toast(t`Recovered group ${groupName(group)}.`);
    await refresh();
  });
}

/** @param {Api.Group} group */
function deleteGroup(group) {
  const consequence = group.agents
    ? t`Its agents will be revoked, and its resources and secrets will be deleted. This cannot be undone.`
    : t`Its registration tokens will stop working. This cannot be undone.`;
  confirmDialog(t`Delete group ${groupName(group)}?`, consequence, t`Delete`, async () => {
    await remove(pathOf(group), { force: group.agents > 0 });
    toast(t`Deleted group ${groupName(group)}.`);
    go('groups');
  }, { typeToConfirm: group.name });
}
