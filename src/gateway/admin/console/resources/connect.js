// The dialog that shows how each client connects to a resource.

import { clientCommands, endpointOf } from './client-commands.js';
import { closeButton, copyableText, openDialog } from '../ui/dialog.js';
import { actionButton, el } from '../dom.js';
import { getGateway } from '../api.js';
import { download, richText, tabPanels } from '../ui/layout.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

// Opens the dialog.
/** @param {Api.Group} group @param {Api.Resource} resource */
export async function connect(group, resource) {
  const gateway = await getGateway();
  const name = [group.customer, group.name, resource.name].filter(Boolean).join('/');
  const createToken = async () => (await import('../access/caller-form.js')).createCaller({ allow: [name] }, () => {});
  /** @type {Tab[]} */
  const clients = clientCommands(name, group, resource, gateway).map(([client, text]) => [client, () => [
    copyableText(text, client),
    client === 'warren connect' && el('p', { class: 'soft' },
      t`Forwards a local port through the gateway’s HTTPS port. Clients of the local port need no token.`),
  ]]);
  openDialog(t`Connect to ${resource.name}`,
    directAccess(resource),
    el('h3', {}, t`With a caller token`),
    el('p', {}, richText(t`Set \`CALLER_TOKEN\` to a caller’s token that allows \`${name}\`.`)),
    gateway.ca ? actionButton(t`Download ca.pem`, () => download('ca.pem', /** @type {string} */ (gateway.ca))) : '',
    can('operator') && actionButton(t`Create caller token`, createToken),
    tabPanels(t`Client`, clients),
    closeButton(t`Done`)).classList.add('wide');
}

/** @param {Api.Resource} resource */
function directAccess(resource) {
  const endpoint = endpointOf(resource);
  if (resource.type !== 'tcp') return '';
  if (!endpoint) return el('p', {}, t`This resource has no shared port. Use a local or a dedicated port.`);
  const networks = resource.allowed_networks.join(', ');
  return [
    el('h3', {}, t`Without a token`),
    el('p', {}, networks ? t`Clients in ${networks} can connect to:` : t`Anyone who can reach this port can connect:`),
    copyableText(endpoint.address, t`address`),
    endpoint.host.includes('--') ? el('p', { class: 'soft' }, t`Clients must use TLS with this host name.`) : '',
  ];
}
