// The tab that lists a group's secrets. Their values cannot be read back.

import { encodePath, remove } from '../api.js';
import { confirmDialog } from '../ui/dialog.js';
import { actionButton, el, relativeTime, table } from '../dom.js';
import { card, emptyState, toast } from '../ui/layout.js';
import { liveView } from '../live.js';
import { menu } from '../ui/menu.js';
import { href } from '../router.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

// Returns the tab's content.
/** @param {Api.Group} group */
export function secretsTab(group) {
  const path = encodePath('groups', group.id);
  /** @param {Partial<Api.Secret>} secret */
  const edit = async (secret) => (await import('./secret-form.js')).setSecret(group, secret, view.refresh);
  /** @param {Read} read */
  const load = async (read) => {
    const { members, resources } = await read(`${path}/status`);
    const { secrets } = members.length ? await read(`${path}/secrets`) : { secrets: [] };
    return secrets.map((secret) => ({ ...secret, users: resources.filter((resource) => uses(resource, secret)) }));
  };
  /** @type {View} */
  const view = liveView(load, (secrets) => table(t`Secrets`, [
    [t`Name`, (secret) => secret.name],
    [t`Allowed servers`, (secret) => secret.policy?.servers.map((server) => el('div', {}, el('code', {}, server)))],
    [t`Allowed uses`, (secret) => secret.policy?.uses.join(', ')],
    [t`Used by`, (secret) => secret.users.map(({ name }) =>
      el('div', {}, el('a', { href: href('groups', group.id, 'resources', name) }, name)))],
    [t`Updated`, (secret) => [relativeTime(secret.update_time), el('div', { class: 'soft' }, secret.author)]],
    can('operator') && [t`Actions`, (secret) => menu(secret.name, [
      { label: t`Update`, onSelect: () => edit(secret) },
      { label: t`Delete`, onSelect: () => deleteSecret(group, secret, view.refresh), danger: true },
    ]), 'actions'],
  ], secrets, emptyState(t`No secrets yet`, t`Agents use secrets, such as passwords, to log in to your services.`)));
  return card({
    title: t`Secrets`,
    description: t`Encrypted with the site’s public key. Only the agents can decrypt them.`,
    actions: can('operator') && actionButton(t`Add secret`, () => edit({}), { kind: 'primary' }),
  }, view);
}

/** @param {Api.Resource} resource @param {Api.Secret} secret */
const uses = (resource, { name }) =>
  JSON.stringify(/** @type {SettingsByType} */ (resource)[resource.type] ?? {}).includes(`{"secret":"${name}"}`);

/** @param {Api.Group} group @param {Api.Secret & {users: Api.Resource[]}} secret @param {Action} refresh */
function deleteSecret(group, secret, refresh) {
  const users = secret.users.map(({ name }) => name).join(', ');
  const consequence = users ? t`These resources will stop working: ${users}.` : t`No resource uses this secret.`;
  confirmDialog(t`Delete secret ${secret.name}?`, consequence, t`Delete`, async () => {
    await remove(encodePath('groups', group.id, 'secrets', secret.name));
    toast(t`Deleted secret ${secret.name}.`);
    await refresh();
  });
}
