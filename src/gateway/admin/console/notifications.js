// The notifications page, which lists the alert receivers in the gateway's config file.

import { encodePath, post } from './api.js';
import { actionButton, relativeTime, badge, el, showNotice, table } from './dom.js';
import { liveView } from './live.js';
import { t } from './i18n.js';

export function show() {
  const list = liveView((read) => read('notifications/receivers'), ({ receivers }) => table(t`Receivers`, [
    [t`Name`, (receiver) => receiver.name],
    [t`Destination`, (receiver) => [receiver.destination, el('div', { class: 'soft' }, receiver.type)]],
    [t`Last sent`, (receiver) => (receiver.last_send_time ? relativeTime(receiver.last_send_time) : t`Never`)],
    [t`Pending`, (receiver) => receiver.pending_groups],
    [t`Last error`, (receiver) => (receiver.last_error ? badge(receiver.last_error) : '')],
    [t`Actions`, (receiver) => actionButton(t`Send test`, async () => {
      const { warning } = await post(`${encodePath('notifications', 'receivers', receiver.name)}/test`, {});
      showNotice(warning ? t`Test notification sent to ${receiver.name}, with errors: ${warning}` : t`Test notification sent to ${receiver.name}.`);
    }, { subject: receiver.name })],
  ], receivers, t`No receivers configured. To get alerts, add webhooks or email recipients to the “notify” section of the gateway’s config file.`));
  return [el('div', { class: 'row' }, el('h1', {}, t`Notifications`)), el('section', {}, list)];
}
