// The notifications page, which lists the alert receivers in the gateway's config file.

import { encodePath, post } from '../api.js';
import { copyableText } from '../ui/dialog.js';
import { actionButton, colorBadge, el, relativeTime, showNotice, table } from '../dom.js';
import { card, emptyState, pageHeader, richText, toast } from '../ui/layout.js';
import { liveView } from '../live.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

const EXAMPLE = `notify:
  - name: chat
    webhook: {url_file: /etc/warren/slack.url, format: slack}`;

// Shows the page.
export function show() {
  const header = pageHeader(t`Notifications`, {
    description: t`Alerts by webhook and email when a group becomes unhealthy or recovers.`,
  });
  if (!can('viewer', 'global')) return [header, card('', emptyState('', t`This page needs global scope.`))];
  /** @type {View} */
  const list = liveView((read) => read('notifications/receivers'), ({ receivers }) => table(t`Receivers`, [
    [t`Name`, (receiver) => el('strong', {}, receiver.name)],
    [t`State`, deliveryState],
    [t`Type`, (receiver) => (receiver.type === 'email' ? t`Email` : t`Webhook`)],
    [t`Destination`, (receiver) => receiver.destination],
    [t`Last sent`, (receiver) => relativeTime(receiver.last_send_time) || t`Never`],
    [t`Pending`, (receiver) => receiver.pending_deliveries, 'number'],
    can('admin') && [t`Actions`, ({ name }) =>
      actionButton(t`Send test`, () => sendTest(name).finally(list.refresh), { subject: name }), 'actions'],
  ], receivers, emptyState(t`No receivers configured`, t`Nobody is alerted when a group becomes unhealthy.`)));
  const description = t`Add it to the gateway’s config file, and restart the gateway.`;
  return [header, card('', list), card({ title: t`Add a receiver`, description }, copyableText(EXAMPLE))];
}

/** @param {Api.Receiver} receiver */
function deliveryState({ last_error: error, last_send_time: sent }) {
  if (error) return [colorBadge('bad', t`Failing`), el('div', { class: 'soft' }, richText(error))];
  return sent ? colorBadge('good', t`Working`) : colorBadge('neutral', t`Not used yet`);
}

/** @param {string} name */
async function sendTest(name) {
  const { warning } = await post(encodePath('notifications', 'receivers', name, 'test'), {});
  if (warning) showNotice(t`Sent a test notification to ${name}, with errors: ${warning}`);
  else toast(t`Sent a test notification to ${name}.`);
}
