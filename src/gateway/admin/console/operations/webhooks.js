// The webhooks page.

import { creation } from '../access/credentials.js';
import { actionButton, el, table } from '../dom.js';
import { card, emptyState, pageHeader } from '../ui/layout.js';
import { menu } from '../ui/menu.js';
import { pagedList } from '../ui/paged-list.js';
import { href } from '../router.js';
import { can } from '../user.js';
import { createWebhook, eventName, webhookActions, webhookBadge, webhookHost } from './webhook-actions.js';
import { t } from '../i18n.js';

// Shows the page.
export function show() {
  if (!can('admin', 'customer')) {
    return [pageHeader(t`Webhooks`), card('', emptyState('', t`Only a global or customer admin can see this.`))];
  }
  /** @type {PagedList} */
  const list = pagedList('webhooks', () => ({}), ({ webhooks }) => table(t`Webhooks`, [
    [t`Endpoint`, (webhook) => [
      el('a', { href: href('webhooks', webhook.id) }, webhookHost(webhook)),
      el('div', { class: 'soft' }, webhook.description),
    ]],
    [t`State`, webhookBadge],
    [t`Customer`, (webhook) => webhook.customer || t`All groups`],
    [t`Events`, (webhook) => webhook.event_types.map(eventName).join(', ')],
    [t`Pending`, (webhook) => webhook.pending_deliveries, 'number'],
    [t`Created`, creation],
    [t`Actions`, (webhook) =>
      menu(webhookHost(webhook), webhookActions(webhook, list.refresh, list.refresh)), 'actions'],
  ], webhooks, emptyState(t`No webhooks yet`, t`Create one to notify your application when a site is ready.`)));
  return [
    pageHeader(t`Webhooks`, {
      description: t`Signed HTTP requests for each change in the state of an agent, group or resource.`,
      actions: actionButton(t`Create webhook`, () => createWebhook(list.refresh), { kind: 'primary' }),
    }),
    card('', list),
  ];
}
