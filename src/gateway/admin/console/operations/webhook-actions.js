// The dialogs and actions that create and change a webhook.

import { encodePath, patch, post, remove } from '../api.js';
import { days, durationOptions, shownOnce } from '../access/credentials.js';
import { confirmDialog, formDialog } from '../ui/dialog.js';
import { colorBadge, el } from '../dom.js';
import { field } from '../ui/forms.js';
import { toast } from '../ui/layout.js';
import { customerOptions } from '../access/scopes.js';
import { t } from '../i18n.js';

/** @type {Record<string, string>} */
const EVENT_NAMES = {
  'warren.agent.connected': t`Agent connected`,
  'warren.agent.disconnected': t`Agent disconnected`,
  'warren.group.state_changed': t`Group state changed`,
  'warren.group.deleted': t`Group deleted`,
  'warren.resource.up': t`Resource up`,
  'warren.resource.down': t`Resource down`,
  'warren.resource.deleted': t`Resource deleted`,
  'warren.condition.raised': t`Condition raised`,
  'warren.condition.cleared': t`Condition cleared`,
};

// Returns the label of an event type.
/** @param {string} type */
export const eventName = (type) => (type === '*' ? t`All events` : EVENT_NAMES[type] ?? type);

// Returns a webhook's host, which identifies it without the path, where a secret may be.
/** @param {Api.Webhook} webhook */
export const webhookHost = ({ url }) => url.split('/')[2];

// Shows whether a webhook's deliveries are held back.
/** @param {Api.Webhook} webhook */
export const webhookBadge = ({ paused }) => (paused ? colorBadge('warn', t`Paused`) : colorBadge('good', t`Active`));

// Opens the dialog that creates a webhook.
/** @param {Action} onDone */
export async function createWebhook(onDone) {
  const customers = await customerOptions();
  /** @type {FormField} */
  const owner = customers.length > 0
    && ['customer', t`Customer`, t`Whose events to send.`, { options: [['', t`All groups`], ...customers] }];
  formDialog(t`Create webhook`, webhookFields({}, owner), t`Create`, async (values) => {
    const { secret } = await post('webhooks', { ...settings(values), customer: values.customer || undefined });
    onDone();
    return shownOnce(t`Copy the signing secret now.`, secret);
  });
}

// Returns the menu items for a webhook.
/** @param {Api.Webhook} webhook @param {Action} onChanged @param {Action} onDeleted */
export function webhookActions(webhook, onChanged, onDeleted) {
  const path = encodePath('webhooks', webhook.id);
  const host = webhookHost(webhook);
  const edit = () => formDialog(t`Edit webhook`, webhookFields(webhook), t`Save`, async (values) => {
    const { url, ...rest } = settings(values);
    // Setting the URL makes the user the webhook's creator, so send it only if it has changed.
    await patch(path, url === webhook.url ? rest : { url, ...rest });
    await onChanged();
  });
  const test = async () => {
    await post(`${path}/test`, {});
    toast(t`${host} accepted the test event.`);
  };
  const togglePaused = () => patch(path, { paused: !webhook.paused }).then(onChanged);
  /** @type {FieldSpec} */
  const overlap = ['overlap', t`Also sign with the current secret for`, '',
    { options: [['0s', t`No longer`], ...durationOptions(30)], value: days(1) }];
  const rotate = () => confirmDialog(t`Rotate the signing secret?`,
    t`Update ${host} with the new secret before the current one expires.`, t`Rotate`, async (values) => {
      const { secret } = await post(`${path}/rotate`, values);
      onChanged();
      return shownOnce(t`Copy the signing secret now.`, secret);
    }, { fields: [overlap] });
  const confirmDelete = () => confirmDialog(t`Delete the webhook to ${host}?`,
    t`Its deliveries are deleted too, including those that are pending.`, t`Delete`, async () => {
      await remove(path);
      await onDeleted();
    });
  return [
    { label: t`Send test event`, onSelect: test },
    { label: t`Edit`, onSelect: edit },
    { label: webhook.paused ? t`Resume` : t`Pause`, onSelect: togglePaused },
    { label: t`Rotate secret`, danger: true, onSelect: rotate },
    { label: t`Delete`, danger: true, onSelect: confirmDelete },
  ];
}

/** @param {Partial<Api.Webhook>} webhook @param {FormField} [owner] @returns {FormField[]} */
function webhookFields({ url, description, event_types: chosen = ['*'] }, owner) {
  const isAll = chosen.includes('*');
  const types = new Set([...Object.keys(EVENT_NAMES), ...(isAll ? [] : chosen)]);
  const events = el('fieldset', { hidden: isAll }, el('legend', {}, t`Events`),
    el('div', { class: 'picker' }, [...types].map((type) =>
      field('event_types', eventName(type), '', { type: 'checkbox', value: type, checked: chosen.includes(type) }))));
  /** @param {ControlEvent} event */
  const onchange = ({ target }) => events.toggleAttribute('hidden', target.checked);
  return [
    ['url', t`URL`, t`An https URL on a public address, unless the gateway allows your network.`,
      { type: 'url', value: url, required: true }],
    ['description', t`Description`, '', { value: description }],
    owner,
    ['all_events', t`All events`, t`Includes future event types.`, { type: 'checkbox', checked: isAll, onchange }],
    events,
  ];
}

/** @param {FormValues} values */
function settings({ url, description, all_events: isAll, event_types: types }) {
  // The API takes an empty list to mean all events, or no change.
  if (!isAll && !types.length) throw new Error(t`Select at least one event.`);
  return { url, description, event_types: isAll ? ['*'] : types };
}
