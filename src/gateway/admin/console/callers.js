// Programs and people that may use resources.

import { path, post, remove } from './api.js';
import { action, ago, make, pager, table } from './dom.js';
import { ask, lines } from './dialog.js';
import { live } from './live.js';
import { t } from './words.js';

const PAGE = 50;

export function show() {
  const search = make('input', { type: 'search' });
  const pages = pager(() => list.refresh());
  search.addEventListener('input', pages.first);
  const load = (read) => read('callers', { search: search.value.trim().toLowerCase(), page_size: PAGE, page_token: pages.after() });
  const list = live(load, ({ callers, next_page_token: next }) => [table(t`Callers`, [
    [t`Name`, (caller) => caller.name],
    [t`Allowed resources`, (caller) => caller.allow.join(', ')],
    [t`Created`, (caller) => ago(caller.create_time)],
    [t`Created by`, (caller) => caller.created_by],
    [t`Expires`, (caller) => (caller.expire_time ? new Date(caller.expire_time).toLocaleString() : t`Never`)],
    [t`Actions`, (caller) => action(t`Delete`, async () => ask(t`Delete caller ${caller.name}?`, [], t`Delete`, async () => {
      await remove(path('callers', caller.id));
      await list.refresh();
    }), { about: caller.name })],
  ], callers, t`No callers found. A caller is an application or user that connects to resources with a token.`), pages.buttons(next)].filter(Boolean));
  list.className = 'parts';
  const add = () => ask(t`Create caller`, [
    ['name', t`Name`, t`For example, etl`, { required: true }],
    ['allow', t`Allowed resources`, t`A comma-separated list of GROUP/RESOURCE. Use GROUP/* for all resources in a group.`, { required: true }],
    ['hours', t`Expires in (hours)`, t`Leave blank for the longest lifetime that the gateway allows.`, { type: 'number', min: 1 }],
  ], t`Create`, async ({ name, allow, hours }) => {
    const wanted = { name, allow: allow.split(',').map((one) => one.trim()), ttl: `${Math.ceil(Number(hours) * 3600)}s` };
    const { token } = await post('callers', wanted);
    await list.refresh();
    return [make('p', {}, t`Copy the token for ${name} now. It will not be shown again.`), lines(token)];
  });
  return [
    make('div', { class: 'row' }, make('h1', {}, t`Callers`), make('label', { class: 'row' }, t`Search`, search),
      action(t`Create caller`, async () => add(), { kind: '' })),
    make('section', {}, list),
  ];
}
