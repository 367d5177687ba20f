// The page that lists groups and their health.

import { encodePath, post } from './api.js';
import { actionButton, el, pager, stateBadge, table } from './dom.js';
import { formDialog } from './dialog.js';
import { groupFields, metadataNote } from './metadata.js';
import { liveView } from './live.js';
import { t } from './i18n.js';

const PAGE_SIZE = 50;
// Unhealthy groups are also listed at the top, so that users need not page through the list to find them.
const MAX_UNHEALTHY_SHOWN = 20;

export function show() {
  const search = el('input', { type: 'search' });
  const unhealthyOnly = el('input', { type: 'checkbox' });
  const pages = pager(() => list.refresh());
  const load = async (read) => {
    const query = { search: search.value.trim().toLowerCase(), page_size: PAGE_SIZE };
    const [page, worst] = await Promise.all([
      read('groups', { ...query, unhealthy: unhealthyOnly.checked, page_token: pages.token() }),
      read('groups', { ...query, unhealthy: true, page_size: MAX_UNHEALTHY_SHOWN }),
    ]);
    const isPaginated = page.next_page_token || pages.token();
    return { ...page, worst: isPaginated && !unhealthyOnly.checked ? worst.groups : [] };
  };
  const list = liveView(load, ({ groups, next_page_token: next, total_size: total, unhealthy_size: unhealthy, worst }) => {
    return [
      el('p', { class: 'soft' }, total === 1 ? t`1 group, ${unhealthy} unhealthy` : t`${total} groups, ${unhealthy} unhealthy`),
      worst.length ? groupTable(t`Unhealthy groups`, worst) : undefined,
      groupTable(t`Groups`, groups),
      pages.buttons(next),
    ].filter(Boolean);
  });
  list.className = 'parts';
  search.addEventListener('input', pages.first);
  unhealthyOnly.addEventListener('change', pages.first);
  const openCreateDialog = () => formDialog(t`Create group`, [
    ['name', t`Name`, t`Lowercase letters, digits, hyphens, underscores and periods. For example, site-1`, { required: true }],
    ['customer', t`Customer`, t`Leave blank if the group belongs to your own organization.`],
    ...groupFields(),
  ], t`Create`, async (fields) => {
    const group = await post('groups', { ...fields, expected_agents: Number(fields.expected_agents) });
    location.hash = `#/groups/${encodePath(group.id)}`;
  });
  return [
    el('div', { class: 'row' }, el('h1', {}, t`Groups`),
      el('label', { class: 'row' }, t`Search`, search), el('label', { class: 'row' }, unhealthyOnly, t`Unhealthy only`),
      actionButton(t`Create group`, async () => openCreateDialog(), { kind: '' })),
    el('section', {}, list),
  ];
}

function groupTable(caption, groups) {
  return table(caption, [
    [t`Group`, (group) => [
      el('a', { href: `#/groups/${encodePath(group.id)}` }, group.customer ? `${group.customer}/${group.name}` : group.name), metadataNote(group),
    ]],
    [t`Status`, (group) => stateBadge(group.state)],
    [t`Details`, (group) => (group.state === 'healthy' ? '' : group.message)],
    [t`Agents`, (group) => (group.expected_agents ? t`${group.agents} of ${group.expected_agents}` : group.agents), 'number'],
  ], groups, t`No groups found. A group is a set of agents that serve the same site.`);
}
