// The dialog that lists a group's secrets. Their plaintext never reaches the gateway or the browser.

import { get, encodePath } from './api.js';
import { relativeTime, el, table } from './dom.js';
import { closeButton, copyableText, openDialog } from './dialog.js';
import { t } from './i18n.js';

export async function secrets(group) {
  const { secrets: all, group_id: id } = await get(encodePath('groups', group, 'secrets'));
  openDialog(t`Secrets`, table(t`Secrets`, [
    [t`Name`, (secret) => secret.name],
    [t`Servers`, (secret) => secret.policy?.servers.join(', ') ?? ''],
    [t`Uses`, (secret) => secret.policy?.uses.join(', ') ?? ''],
    [t`Updated by`, (secret) => secret.author],
    [t`Last updated`, (secret) => relativeTime(secret.update_time)],
    [t`Site key`, (secret) => el('code', {}, secret.site_key_fingerprint)],
  ], all, t`No secrets yet.`),
  el('p', {}, t`To add or update a secret, run this command. It encrypts the value with the site’s public key before sending it.`),
  copyableText(`warren secrets set NAME --group ${id} --for HOST:PORT`), closeButton(t`Done`));
}
