// The names of a group's secrets. Their values never come to the gateway or to a browser.

import { get, path } from './api.js';
import { ago, make, table } from './dom.js';
import { close, lines, open } from './dialog.js';
import { t } from './words.js';

export async function secrets(group) {
  const { secrets: all, group_id: id } = await get(path('groups', group, 'secrets'));
  open(t`Secrets`, table(t`Names of secrets`, [
    [t`Name`, (secret) => secret.name],
    [t`Set by`, (secret) => secret.author],
    [t`When`, (secret) => ago(secret.set_s * 1000)],
    [t`For the site key`, (secret) => make('code', {}, secret.sealed_for)],
  ], all, t`No secrets yet.`),
  make('p', {}, t`The command line seals a secret on your machine, so that only the site can read it:`),
  lines(`warren secrets set NAME --group ${id}`), close(t`Done`));
}
