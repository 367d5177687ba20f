// The dialog with commands for connecting to a resource. Users paste them into a shell, so they must not contain free text
// from the configuration.

import { el } from './dom.js';
import { closeButton, copyableText, openDialog } from './dialog.js';
import { t } from './i18n.js';

export function connect(status, resource) {
  // Use the group's ID, because its name is unique only within a customer.
  const name = `${status.group_id}/${resource.name}`;
  const address = (resource.host || resource.listen).replace(/^(0\.0\.0\.0|\[::\])/, location.hostname);
  const example = clientCommand(resource);
  openDialog(t`Connect to ${resource.name}`,
    el('p', {}, t`Clients with network access to this endpoint can connect directly:`), copyableText(address),
    example ? [el('p', {}, t`For example, with a caller token saved in caller.token:`), copyableText(example)] : '',
    el('p', {}, t`From other networks, use a caller token to forward a local port:`),
    copyableText(`warren connect ${name} --api ${location.origin} --ca ca.pem --token @caller.token`), closeButton(t`Done`));
}

// Uses a host name, because the gateway's certificate is not valid for its listen address.
function clientCommand(resource) {
  const fallback = [location.hostname, resource.listen.split(':').at(-1)];
  const [host, port = 443] = resource.host && !resource.mysql ? resource.host.split(':') : fallback;
  const token = '$(cat caller.token)';
  if (!port) return '';
  if (resource.postgres) return `PGPASSWORD=${token} psql "host=${host} port=${port} user=caller sslmode=verify-full sslrootcert=ca.pem"`;
  if (resource.mysql) return `MYSQL_PWD=${token} mariadb --host=${host} --port=${port} --user=caller --ssl-ca=ca.pem --ssl-verify-server-cert`;
  if (resource.ldap) return `LDAPTLS_CACERT=ca.pem ldapwhoami -x -H ldaps://${host}:${port} -D cn=caller -w "${token}"`;
  return ['http', 'folder', 'commands'].includes(resource.type) ? `curl --cacert ca.pem -u caller:${token} https://${host}:${port}/` : '';
}
