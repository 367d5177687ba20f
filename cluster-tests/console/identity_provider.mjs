// The OIDC provider for the SSO scripts, which run as `node SCRIPT CERTIFICATE KEY`. Importing this module starts the provider,
// prints its URL, and reads the gateway's URL from stdin. A script requests actions from the test harness on stdout, one per
// line, and waits for a reply on stdin.

import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:https';
import { createInterface } from 'node:readline';
import Provider from 'oidc-provider';

// The provider logs notices to stdout, which is reserved for requests to the harness.
console.info = console.error;
const [certificate, key] = process.argv.slice(2);
const replies = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
export async function requestAction(line) {
  console.log(line);
  return (await replies.next()).value;
}

const server = createServer({ cert: readFileSync(certificate), key: readFileSync(key) }).listen(0, '127.0.0.1');
await once(server, 'listening');
const issuer = `https://localhost:${server.address().port}`;
export const groups = { ann: ['staff', 'site-team'], bob: ['staff'] };
const provider = new Provider(issuer, {
  clients: [{ client_id: 'warren', client_secret: 'right & proper', redirect_uris: ['https://localhost/console/signed-in'] }],
  claims: { openid: ['sub'], email: ['email'], profile: ['groups'] },
  cookies: { keys: ['of a test'] },
  findAccount: (_, id) => ({ accountId: id, claims: () => ({ sub: id, email: `${id}@example.com`, groups: groups[id] }) }),
});
// The gateway's port is not known yet.
provider.Client.prototype.redirectUriAllowed = (address) => new URL(address).pathname === '/console/signed-in';
const handleRequest = provider.callback();
// While `isHolding` is set, browsers wait at a blank page, and continue to sign in when they reload it.
export const gate = { isHolding: false };
server.on('request', (request, response) => (gate.isHolding
  ? response.writeHead(200, { 'content-type': 'text/html', 'cache-control': 'no-store' }).end('Waiting')
  : handleRequest(request, response)));

export const url = await requestAction(`issuer ${issuer}`);

export function stopProvider() {
  server.closeAllConnections();
  server.close();
  process.stdin.destroy();
}
