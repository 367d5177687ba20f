// Groups, and what is wrong with those in trouble.

import { path, post } from './api.js';
import { action, make, pager, stateBadge, table } from './dom.js';
import { ask } from './dialog.js';
import { live } from './live.js';
import { t } from './words.js';

const PAGE = 50;
// Shown above, so that nobody has to leaf through all pages for them.
const TROUBLED_MAX = 20;

export function show() {
  const search = make('input', { type: 'search' });
  const troubled = make('input', { type: 'checkbox' });
  const pages = pager(() => list.refresh());
  const load = async (read) => {
    const asked = { search: search.value.trim().toLowerCase(), page_size: PAGE };
    const [page, worst] = await Promise.all([
      read('groups', { ...asked, unhealthy: troubled.checked, page_token: pages.after() }),
      read('groups', { ...asked, unhealthy: true, page_size: TROUBLED_MAX }),
    ]);
    const isPart = page.next_page_token || pages.after();
    return { ...page, worst: isPart && !troubled.checked ? worst.groups : [] };
  };
  const list = live(load, ({ groups, next_page_token: next, total_size: total, unhealthy_size: bad, worst }) => {
    return [
      make('p', { class: 'soft' }, total === 1 ? t`1 group, ${bad} unhealthy` : t`${total} groups, ${bad} unhealthy`),
      worst.length ? rows(t`Unhealthy groups`, worst) : undefined,
      rows(t`Groups`, groups),
      pages.buttons(next),
    ].filter(Boolean);
  });
  list.className = 'parts';
  search.addEventListener('input', pages.first);
  troubled.addEventListener('change', pages.first);
  const add = () => ask(t`Create group`, [
    ['name', t`Name`, t`Lowercase letters, digits, hyphens, underscores and periods. For example, site-1`, { required: true }],
    ['customer', t`Customer`, t`Leave blank if the group belongs to your own organization.`],
  ], t`Create`, async (fields) => {
    const group = await post('groups', fields);
    location.hash = `#/groups/${path(group.id)}`;
  });
  return [
    make('div', { class: 'row' }, make('h1', {}, t`Groups`),
      make('label', { class: 'row' }, t`Search`, search), make('label', { class: 'row' }, troubled, t`Unhealthy only`),
      action(t`Create group`, async () => add(), { kind: '' })),
    make('section', {}, list),
  ];
}

function rows(caption, groups) {
  return table(caption, [
    [t`Group`, ({ id, name, customer }) => make('a', { href: `#/groups/${path(id)}` }, customer ? `${customer}/${name}` : name)],
    [t`Status`, (group) => stateBadge(group.state)],
    [t`Details`, (group) => (group.state === 'healthy' ? '' : group.message)],
    [t`Agents`, (group) => group.agents, 'number'],
  ], groups, t`No groups found. A group is a set of agents that serve the same site.`);
}
