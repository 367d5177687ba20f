// The page for managed updates: which versions agents run, which they should run, and what has failed.

import { post } from '../api.js';
import { formDialog } from '../ui/dialog.js';
import { actionButton, colorBadge, el, relativeTime, sentenceCase, table } from '../dom.js';
import { callout, card, emptyState, facts, pageHeader, richText, toast } from '../ui/layout.js';
import { liveView } from '../live.js';
import { href } from '../router.js';
import { can } from '../user.js';
import { t, translate } from '../i18n.js';

/** @type {Record<Api.UpdateState, string>} */
const STATE_KINDS = { in_progress: 'info', installed: 'good', interrupted: 'warn', refused: 'bad', rolled_back: 'bad' };

// Shows the page.
export function show() {
  const description = t`Agents of sites that have opted in update to the version that you set, starting with one agent.`;
  if (!can('viewer', 'global')) {
    return [pageHeader(t`Updates`, { description }), card('', emptyState('', t`This page needs global scope.`))];
  }

  /** @type {View} */
  const view = liveView((read) => read('updates'), (status) => [
    Object.entries(status.stopped_versions).map(([version, reason]) =>
      callout('bad', t`The update to ${version} has stopped:`, ' ', reason, '. ', t`Set the version again to resume it.`)),
    targetsCard(status),
    attemptsCard(status.attempts),
    versionsCard(status.agent_counts),
  ]);
  const actions = can('admin', 'global') && [
    actionButton(t`Hold updates`, () => hold(view.refresh)),
    actionButton(t`Set version`, () => setVersion(view.refresh), { kind: 'primary' }),
  ];
  return [pageHeader(t`Updates`, { description, actions }), view];
}

/** @param {Api.UpdateStatus} status */
function targetsCard({ default_version: byDefault, group_versions: byGroup, releases }) {
  const rows = Object.entries(byGroup).map(([name, version]) => ({ name, version }));
  return card(t`Versions to run`,
    facts([
      [t`All other groups`, byDefault || t`No updates`],
      [t`Signed releases`, releases.length ? releases.map((name) => el('div', {}, name)) : t`None at this gateway`],
    ]),
    rows.length > 0 && table(t`Groups with their own version`, [
      [t`Group`, ({ name }) => el('a', { href: href('groups', name) }, name)],
      [t`Version`, ({ version }) => version || t`Held`],
    ], rows));
}

/** @param {Api.UpdateAttempt[]} attempts */
const attemptsCard = (attempts) => card(t`In progress or failed`, table(t`Updates`, [
  [t`Group`, ({ group }) => el('a', { href: href('groups', group) }, group)],
  [t`Agent`, ({ agent }) => el('a', { href: href('agents', agent) }, agent)],
  [t`Version`, ({ version }) => version],
  [t`State`, ({ state, message }) =>
    [colorBadge(STATE_KINDS[state], translate(sentenceCase(state))), el('div', { class: 'soft' }, richText(message))]],
  [t`Started`, (attempt) => relativeTime(attempt.start_time)],
], attempts.map((attempt) => ({ ...attempt, id: attempt.group })), t`No update is in progress, and none has failed.`));

/** @param {Record<string, number>} counts */
const versionsCard = (counts) => card(t`Running versions`, table(t`Running versions`, [
  [t`Version`, ({ name }) => el('a', { href: href('agents', { version: name }) }, name || t`Unknown`)],
  [t`Agents`, ({ count }) => count, 'number'],
], Object.entries(counts).map(([name, count]) => ({ name, count })), t`No agents yet.`));

/** @type {FieldSpec} */
const GROUPS_FIELD = ['groups', t`Groups`, t`Separate their names with commas. Leave this empty for all groups.`];

/** @param {string} version @param {string} names */
function send(version, names) {
  const groups = names.split(/[\s,]+/).filter(Boolean);
  return post('updates/version', { version, groups, all_groups: !groups.length });
}

/** @param {Action} refresh */
function setVersion(refresh) {
  /** @type {FieldSpec} */
  const version = ['version', t`Version`, t`The gateway must have a signed release of it.`, { required: true }];
  formDialog(t`Set the agents’ version`, [version, GROUPS_FIELD], t`Set version`, async (values) => {
    await send(values.version.trim(), values.groups);
    toast(t`Set version ${values.version}.`);
    await refresh();
  });
}

/** @param {Action} refresh */
function hold(refresh) {
  const note = el('p', {}, t`Agents keep the version that they run, and get no updates until you set a version.`);
  formDialog(t`Hold updates`, [note, GROUPS_FIELD], t`Hold`, async (values) => {
    await send('', values.groups);
    toast(t`Updates are held.`);
    await refresh();
  });
}
