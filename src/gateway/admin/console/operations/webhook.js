// The page of one webhook, with its deliveries.

import { encodePath, get, post } from '../api.js';
import { creation } from '../access/credentials.js';
import { copyableText } from '../ui/dialog.js';
import { actionButton, colorBadge, el, relativeTime, setTitle, table } from '../dom.js';
import { filterBar } from '../ui/forms.js';
import { card, facts, pageHeader, richText } from '../ui/layout.js';
import { liveView } from '../live.js';
import { menu } from '../ui/menu.js';
import { pagedList } from '../ui/paged-list.js';
import { go, href } from '../router.js';
import { qualifiedName } from '../access/scopes.js';
import { eventName, webhookActions, webhookBadge, webhookHost } from './webhook-actions.js';
import { t } from '../i18n.js';

const SOON_MS = 60_000;
// The color and label of each delivery state.
/** @type {Record<Api.DeliveryState, Badge>} */
const STATES = { pending: ['warn', t`Pending`], delivered: ['good', t`Delivered`], failed: ['bad', t`Failed`] };

// Shows the page.
/** @param {string} id */
export async function show(id) {
  const path = encodePath('webhooks', id);
  // An unknown ID should replace the whole page with an error.
  await get(path);
  /** @type {View} */
  const summary = liveView((read) => read(path), (webhook) => {
    const host = webhookHost(webhook);
    setTitle(host);
    return [
      pageHeader(host, {
        crumbs: [[t`Webhooks`, href('webhooks')]],
        status: webhookBadge(webhook),
        description: webhook.description,
        actions: menu(host, webhookActions(webhook, summary.refresh, () => go('webhooks'))),
      }),
      card('', copyableText(webhook.url, t`the URL`), facts([
        [t`ID`, el('code', {}, webhook.id)],
        [t`Customer`, webhook.customer || t`All groups`],
        [t`Events`, webhook.event_types.map(eventName).join(', ')],
        [t`Created`, creation(webhook)],
        [t`Previous secret expires`, relativeTime(webhook.previous_secret_expire_time)],
      ])),
    ];
  });
  const states = Object.entries(STATES).map(([state, [, label]]) => [state, label]);
  const list = deliveryList(path);
  const filters = filterBar([['state', t`State`, { options: [['', t`Any state`], ...states] }]], list.restart);
  return [summary, card(t`Deliveries`, filters, list)];
}

/** @param {`webhooks/${string}`} path */
function deliveryList(path) {
  /** @param {{id: string}} delivery */
  const retry = ({ id }) => post(`${path}/${encodePath('deliveries', id, 'retry')}`, {}).then(list.refresh);
  /** @param {Api.ListDeliveries} page @param {boolean} isFiltered */
  const render = ({ deliveries }, isFiltered) => table(t`Deliveries`, [
    [t`Event`, eventDetails],
    [t`State`, (delivery) => colorBadge(...STATES[delivery.state])],
    [t`Attempts`, (delivery) => delivery.attempts, 'number'],
    [t`Last attempt`, ({ last_attempt_time: time, last_status: status, last_error: error }) => [
      relativeTime(time),
      el('div', { class: 'soft' }, error ? richText(error) : status > 0 && `HTTP ${status}`),
    ]],
    [t`Next attempt`, ({ next_attempt_time: time }) =>
      time && (new Date(time).getTime() - Date.now() < SOON_MS ? t`Soon` : relativeTime(time))],
    [t`Actions`, (delivery) => actionButton(delivery.state === 'delivered' ? t`Send again` : t`Retry`,
      () => retry(delivery), { subject: delivery.id }), 'actions'],
  ], deliveries.map((delivery) => ({ ...delivery, id: delivery.event.id })),
  isFiltered ? t`No deliveries are in this state.` : t`No deliveries yet. Events appear here as they occur.`);
  /** @type {PagedList} */
  const list = pagedList(`${path}/deliveries`, ({ state }) => ({ state }), render);
  return list;
}

/** @param {Api.Delivery} delivery */
function eventDetails({ event }) {
  const { customer, group, agent, resource } = event.data;
  const subject = [group && qualifiedName(customer?.name, group.name), (agent ?? resource)?.name].filter(Boolean);
  return el('details', { class: 'event' },
    el('summary', {}, el('strong', {}, eventName(event.type)), ' ', subject.join('/'), ' ',
      el('span', { class: 'soft' }, relativeTime(event.time))),
    el('pre', {}, JSON.stringify(event, null, 2)));
}
