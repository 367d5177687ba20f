// Tests that users can sign in while other connections from the same address send invalid authorization codes.
// See identity_provider.mjs for the arguments.

import assert from 'node:assert/strict';
import { EventEmitter, once } from 'node:events';
import { Agent, request } from 'node:https';
import { text } from 'node:stream/consumers';
import { stopProvider, url } from './identity_provider.mjs';

// More connections than the gateway runs exchanges for one address, so that exchanges have to wait.
const FLOOD_CONNECTIONS = 12;

// Returns a function that sends requests like a browser, with its own cookies and one connection per server.
function newClient() {
  const agent = new Agent({ keepAlive: true, maxSockets: 1, rejectUnauthorized: false });
  const cookies = new Map();
  return async (address, { form, headers } = {}) => {
    const sent = request(address, { agent, method: form ? 'POST' : 'GET', headers });
    sent.setHeader('cookie', [...cookies.values()].join('; '));
    if (form) sent.setHeader('content-type', 'application/x-www-form-urlencoded');
    const [response] = await once(sent.end(form), 'response');
    for (const cookie of response.headers['set-cookie'] ?? []) cookies.set(cookie.split('=')[0], cookie.split(';')[0]);
    const { location } = response.headers;
    return { address, status: response.statusCode, location: location && new URL(location, address), body: await text(response) };
  };
}

async function signIn() {
  const send = newClient();
  const follow = async (address, options) => {
    const response = await send(address, options);
    return response.location ? follow(response.location) : response;
  };
  let page = await follow(`${url}/console/login`);
  for (const form of ['prompt=login&login=ann&password=any', 'prompt=consent']) page = await follow(page.address, { form });
  const token = page.body.match(/name="warren-session" content="([^"]+)"/)?.[1];
  assert.ok(token, page.body);
  const me = await send(`${url}/v1/whoami`, { headers: { authorization: `Bearer ${token}` } });
  assert.equal(JSON.parse(me.body).user?.role, 'operator', me.body);
}

const flood = new EventEmitter();
let isFlooding = true;
async function sendInvalidCodes() {
  const send = newClient();
  while (isFlooding) {
    try {
      const state = (await send(`${url}/console/login`)).location.searchParams.get('state');
      const { body } = await send(`${url}/console/signed-in?code=guess&state=${state}`);
      // Only the provider can reject a code, so each of these was a complete exchange.
      assert.match(body, /the authorization code is invalid/);
      flood.emit('rejected');
    } catch (error) {
      // The gateway may close an unauthenticated connection.
      if (!['ECONNRESET', 'EPIPE'].includes(error.code)) throw error;
    }
  }
}

async function waitForRejections(count) {
  for (let seen = 0; seen < count; seen++) await once(flood, 'rejected');
}

const connections = Array.from({ length: FLOOD_CONNECTIONS }, sendInvalidCodes);
await waitForRejections(60);
for (let round = 0; round < 3; round++) {
  await signIn();
  await waitForRejections(FLOOD_CONNECTIONS);
}
isFlooding = false;
await Promise.all(connections);
stopProvider();
