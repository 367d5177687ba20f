// Who is told of trouble. The receivers stand in the gateways' file.

import { path, post } from './api.js';
import { action, ago, badge, make, notice, table } from './dom.js';
import { live } from './live.js';
import { t } from './words.js';

export function show() {
  const list = live((read) => read('notifications'), ({ receivers }) => table(t`Receivers`, [
    [t`Name`, (receiver) => receiver.name],
    [t`Destination`, (receiver) => [receiver.place, make('div', { class: 'soft' }, receiver.way)]],
    [t`Last sent`, (receiver) => (receiver.last_sent_ms ? ago(receiver.last_sent_ms) : t`Never`)],
    [t`Pending`, (receiver) => receiver.waiting],
    [t`Last error`, (receiver) => (receiver.last_error ? badge(receiver.last_error) : '')],
    [t`Actions`, (receiver) => action(t`Send test`, async () => {
      const { refused } = await post(`${path('notifications', receiver.name)}/test`, {});
      notice(refused ? t`Test notification sent to ${receiver.name}, with errors: ${refused}` : t`Test notification sent to ${receiver.name}.`);
    }, { about: receiver.name })],
  ], receivers, t`No receivers configured. To get alerts, add webhooks or email recipients to the “notify” section of the gateway’s config file.`));
  return [make('div', { class: 'row' }, make('h1', {}, t`Notifications`)), make('section', {}, list)];
}
