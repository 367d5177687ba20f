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
  const load = (read) => read('callers', { search: search.value.trim().toLowerCase(), limit: PAGE, after: pages.after() });
  const list = live(load, ({ callers, next }) => [table(t`Callers`, [
    [t`Name`, (caller) => caller.name],
    [t`May use`, (caller) => caller.allow.join(', ')],
    [t`Made`, (caller) => ago(caller.created_s * 1000)],
    [t`Ends`, (caller) => (caller.expires_s ? new Date(caller.expires_s * 1000).toLocaleString() : t`never`)],
    [t`Actions`, (caller) => action(t`Delete`, async () => ask(t`Delete ${caller.name}?`, [], t`Delete`, async () => {
      await remove(path('callers', caller.id));
      await list.refresh();
    }), { about: caller.name })],
  ], callers, t`No callers. A caller gets in from anywhere, with a token for certain resources.`), pages.buttons(next)].filter(Boolean));
  list.className = 'parts';
  const add = () => ask(t`New caller`, [
    ['name', t`Name`, t`Such as etl`, { required: true }],
    ['allow', t`May use`, t`GROUP/RESOURCE, or GROUP/* for all of a group; several with commas between them`, { required: true }],
    ['hours', t`Ends after hours`, t`Leave it empty for one that lasts`, { type: 'number', min: 1 }],
  ], t`Create`, async ({ name, allow, hours }) => {
    const wanted = { name, allow: allow.split(',').map((one) => one.trim()), expires_in_s: Number(hours) * 3600 };
    const { token } = await post('callers', wanted);
    await list.refresh();
    return [make('p', {}, t`The token of ${name}. It is shown only here:`), lines(token)];
  });
  return [
    make('div', { class: 'row' }, make('h1', {}, t`Callers`), make('label', { class: 'row' }, t`Find`, search),
      action(t`New caller`, async () => add(), { kind: '' })),
    make('section', {}, list),
  ];
}
