// What operators can do to a resource.

import { encodePath, post, remove } from '../api.js';
import { closeButton, confirmDialog, openDialog } from '../ui/dialog.js';
import { actionButton, el, formatMillis, table } from '../dom.js';
import { adviceText } from '../groups/problems.js';
import { callout, richText, toast } from '../ui/layout.js';
import { lock } from '../access/lock-actions.js';
import { href } from '../router.js';
import { outcomeBadge } from '../tables.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

/** @template {string[]} T @param {Api.Group} group @param {Api.Resource} resource @param {T} rest */
const pathOf = (group, resource, ...rest) => encodePath('groups', group.id, 'resources', resource.name, ...rest);

// Returns the menu items that the user's role allows. `refresh` runs after the resource has been deleted.
/** @param {Api.Group} group @param {Api.Resource} resource @param {Action} refresh */
export function resourceActions(group, resource, refresh) {
  return can('operator') ? [
    { label: t`Test connection`, onSelect: () => testResource(group, resource) },
    { label: t`Edit`, href: href('groups', group.id, 'resources', resource.name, 'edit') },
    resource.state === 'locked' ? { label: t`View locks`, href: href('locks') } :
      { label: t`Lock`, onSelect: () => lock('resource', `${resource.group}/${resource.name}`), danger: true },
    { label: t`Delete`, onSelect: () => deleteResource(group, resource, refresh), danger: true },
  ] : [];
}

// Opens a dialog with a connection test.
/** @param {Api.Group} group @param {Api.Resource} resource */
export function testResource(group, resource) {
  const title = t`Connection test for ${resource.name}`;
  openDialog(title, connectionTest(group, resource), closeButton(t`Done`)).classList.add('wide');
}

// Makes each agent connect to the resource, and returns an element that shows the results.
/** @param {Api.Group} group @param {Api.Resource} resource */
export function connectionTest(group, resource) {
  const output = el('div', { class: 'parts', 'aria-live': 'polite' });
  const run = async () => {
    output.replaceChildren(callout('info', t`Each agent is connecting to ${resource.target || resource.name}…`));
    const nodes = await post(pathOf(group, resource, 'test'), {})
      .then(({ results }) => testResults(results), (error) => [callout('bad', richText(error.message))]);
    output.replaceChildren(...nodes);
  };
  run();
  return el('div', { class: 'parts' }, output, actionButton(t`Test again`, run));
}

/** @param {Api.ProbeResult[]} results */
function testResults(results) {
  if (!results.length) return [callout('info', t`No agent serves this resource yet, so it cannot be tested.`)];
  const failures = results.filter(({ result }) => result !== 'ok');
  const passed = results.length - failures.length;
  // Agents usually fail in the same way, so each distinct error appears once.
  const errors = new Map(failures.map(({ result, message, advice }) => [message || result, adviceText(advice)]));
  return [
    callout((!failures.length && 'good') || (passed ? 'warn' : 'bad'),
      el('strong', {}, t`Agents that connected: ${passed} of ${results.length}`),
      [...errors].map(([message, fix]) => [el('p', {}, richText(message)), fix && el('p', {}, richText(fix))])),
    table(t`Test results`, [
      [t`Agent`, (probe) => probe.agent_name],
      [t`Result`, (probe) => outcomeBadge(probe.result)],
      [t`Duration`, (probe) => formatMillis(probe.duration), 'number'],
    ], results.toSorted((a, b) => a.agent_name.localeCompare(b.agent_name))),
  ];
}

/** @param {Api.Group} group @param {Api.Resource} resource @param {Action} refresh */
function deleteResource(group, resource, refresh) {
  const consequence = t`Callers can no longer connect to it, and its port is released. Open sessions continue.`;
  confirmDialog(t`Delete resource ${resource.name}?`, consequence, t`Delete`, async () => {
    await remove(pathOf(group, resource));
    toast(t`Deleted resource ${resource.name}.`);
    await refresh();
  });
}
