// The names of a group's secrets. Their values never come to the gateway or to a browser.

import { get, path } from './api.js';
import { ago, make, table } from './dom.js';
import { close, lines, open } from './dialog.js';
import { t } from './words.js';

export async function secrets(group) {
  const { secrets: all, group_id: id } = await get(path('groups', group, 'secrets'));
  open(t`Secrets`, table(t`Secrets`, [
    [t`Name`, (secret) => secret.name],
    [t`Servers`, (secret) => secret.policy?.servers.join(', ') ?? ''],
    [t`Uses`, (secret) => secret.policy?.uses.join(', ') ?? ''],
    [t`Updated by`, (secret) => secret.author],
    [t`Last updated`, (secret) => ago(secret.update_time)],
    [t`Site key`, (secret) => make('code', {}, secret.site_key_fingerprint)],
  ], all, t`No secrets yet.`),
  make('p', {}, t`To add or update a secret, run this command. It encrypts the value with the site’s public key before sending it.`),
  lines(`warren secrets set NAME --group ${id} --for HOST:PORT`), close(t`Done`));
}
