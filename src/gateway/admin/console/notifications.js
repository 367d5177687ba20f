// Who is told of trouble. The receivers stand in the gateways' file.

import { path, post } from './api.js';
import { action, ago, badge, make, notice, table } from './dom.js';
import { live } from './live.js';
import { t } from './words.js';

export function show() {
  const list = live((read) => read('notifications/receivers'), ({ receivers }) => table(t`Receivers`, [
    [t`Name`, (receiver) => receiver.name],
    [t`Destination`, (receiver) => [receiver.destination, make('div', { class: 'soft' }, receiver.type)]],
    [t`Last sent`, (receiver) => (receiver.last_send_time ? ago(receiver.last_send_time) : t`Never`)],
    [t`Pending`, (receiver) => receiver.pending_groups],
    [t`Last error`, (receiver) => (receiver.last_error ? badge(receiver.last_error) : '')],
    [t`Actions`, (receiver) => action(t`Send test`, async () => {
      const { warning: refused } = await post(`${path('notifications', 'receivers', receiver.name)}/test`, {});
      notice(refused ? t`Test notification sent to ${receiver.name}, with errors: ${refused}` : t`Test notification sent to ${receiver.name}.`);
    }, { about: receiver.name })],
  ], receivers, t`No receivers configured. To get alerts, add webhooks or email recipients to the “notify” section of the gateway’s config file.`));
  return [make('div', { class: 'row' }, make('h1', {}, t`Notifications`)), make('section', {}, list)];
}
