// The callers page.

import { encodePath, post, remove } from './api.js';
import { actionButton, relativeTime, el, pager, table } from './dom.js';
import { formDialog, copyableText } from './dialog.js';
import { liveView } from './live.js';
import { t } from './i18n.js';

const PAGE_SIZE = 50;

export function show() {
  const search = el('input', { type: 'search' });
  const pages = pager(() => list.refresh());
  search.addEventListener('input', pages.first);
  const load = (read) => read('callers', { search: search.value.trim().toLowerCase(), page_size: PAGE_SIZE, page_token: pages.token() });
  const list = liveView(load, ({ callers, next_page_token: next }) => [table(t`Callers`, [
    [t`Name`, (caller) => caller.name],
    [t`Allowed resources`, (caller) => caller.allow.join(', ')],
    [t`Dedicated ports`, (caller) => caller.dedicated_ports.map(({ port }) => port).join(', ') || (caller.dedicated_port ? t`Yes` : t`No`)],
    [t`Created`, (caller) => relativeTime(caller.create_time)],
    [t`Created by`, (caller) => caller.created_by],
    [t`Expires`, (caller) => (caller.expire_time ? new Date(caller.expire_time).toLocaleString() : t`Never`)],
    [t`Actions`, (caller) => actionButton(t`Delete`, async () => formDialog(t`Delete caller ${caller.name}?`, [], t`Delete`, async () => {
      await remove(encodePath('callers', caller.id));
      await list.refresh();
    }), { subject: caller.name })],
  ], callers, t`No callers found. A caller is an application or user that connects to resources with a token.`), pages.buttons(next)].filter(Boolean));
  list.className = 'parts';
  const openCreateDialog = () => formDialog(t`Create caller`, [
    ['name', t`Name`, t`For example, etl`, { required: true }],
    ['allow', t`Allowed resources`, t`A comma-separated list of GROUP/RESOURCE. Use GROUP/* for all resources in a group.`, { required: true }],
    ['hours', t`Expires in (hours)`, t`Leave blank for the longest lifetime that the gateway allows.`, { type: 'number', min: 1 }],
  ], t`Create`, async ({ name, allow, hours }) => {
    const request = { name, allow: allow.split(',').map((entry) => entry.trim()), ttl: `${Math.ceil(Number(hours) * 3600)}s` };
    const { token } = await post('callers', request);
    await list.refresh();
    return [el('p', {}, t`Copy the token for ${name} now. It will not be shown again.`), copyableText(token)];
  });
  return [
    el('div', { class: 'row' }, el('h1', {}, t`Callers`), el('label', { class: 'row' }, t`Search`, search),
      actionButton(t`Create caller`, async () => openCreateDialog(), { kind: '' })),
    el('section', {}, list),
  ];
}
