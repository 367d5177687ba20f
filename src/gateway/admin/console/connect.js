// Lines to copy, with which a program uses a resource. They go into a shell, so no free text of the config is in them.

import { make } from './dom.js';
import { close, lines, open } from './dialog.js';
import { t } from './words.js';

export function connect(status, resource) {
  // A group's name may be that of another customer's group as well.
  const name = `${status.group_id}/${resource.name}`;
  const address = (resource.host || resource.listen).replace(/^(0\.0\.0\.0|\[::\])/, location.hostname);
  const example = program(resource);
  open(t`Connect to ${resource.name}`,
    make('p', {}, t`Clients with network access to this endpoint can connect directly:`), lines(address),
    example ? [make('p', {}, t`For example, with a caller token saved in caller.token:`), lines(example)] : '',
    make('p', {}, t`From other networks, use a caller token to forward a local port:`),
    lines(`warren connect ${name} --api ${location.origin} --ca ca.pem --token @caller.token`), close(t`Done`));
}

// The gateway's certificate is for its names, not for the address at which it listens.
function program(resource) {
  const own = [location.hostname, resource.listen.split(':').at(-1)];
  const [host, port = 443] = resource.host && !resource.mysql ? resource.host.split(':') : own;
  const token = '$(cat caller.token)';
  if (!port) return '';
  if (resource.postgres) return `PGPASSWORD=${token} psql "host=${host} port=${port} user=caller sslmode=verify-full sslrootcert=ca.pem"`;
  if (resource.mysql) return `MYSQL_PWD=${token} mariadb --host=${host} --port=${port} --user=caller --ssl-ca=ca.pem --ssl-verify-server-cert`;
  if (resource.ldap) return `LDAPTLS_CACERT=ca.pem ldapwhoami -x -H ldaps://${host}:${port} -D cn=caller -w "${token}"`;
  return ['http', 'folder', 'commands'].includes(resource.type) ? `curl --cacert ca.pem -u caller:${token} https://${host}:${port}/` : '';
}
