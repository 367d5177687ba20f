// Who is told of trouble. The receivers stand in the gateways' file.

import { path, post } from './api.js';
import { action, ago, badge, make, notice, table } from './dom.js';
import { live } from './live.js';
import { t } from './words.js';

export function show() {
  const list = live((read) => read('notifications'), ({ receivers }) => table(t`Receivers`, [
    [t`Name`, (receiver) => receiver.name],
    [t`To`, (receiver) => [receiver.place, make('div', { class: 'soft' }, receiver.way)]],
    [t`Last sent`, (receiver) => (receiver.last_sent_ms ? ago(receiver.last_sent_ms) : t`never`)],
    [t`Waiting`, (receiver) => receiver.waiting],
    [t`Last error`, (receiver) => (receiver.last_error ? badge(receiver.last_error) : '')],
    [t`Actions`, (receiver) => action(t`Send a test`, async () => {
      const { refused } = await post(`${path('notifications', receiver.name)}/test`, {});
      notice(refused ? t`${receiver.name} took it, but not all of it: ${refused}` : t`${receiver.name} has taken a test message.`);
    }, { about: receiver.name })],
  ], receivers, t`Nobody is told of trouble yet. Name webhooks and mail addresses under notify in the gateway’s file.`));
  return [make('div', { class: 'row' }, make('h1', {}, t`Notifications`)), make('section', {}, list)];
}
