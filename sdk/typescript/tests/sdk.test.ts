// Tests against a real gateway. `sdk/tests/run` has signed up the customer `typescript` with the example.

import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { writeFileSync } from 'node:fs';
import { ClientRequest, createServer, type IncomingHttpHeaders } from 'node:http';
import { connect, type AddressInfo, type Socket } from 'node:net';
import { buffer } from 'node:stream/consumers';
import { afterEach, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import pg from 'pg';
import * as sdk from 'warren-sdk';
import { sealJson } from '#internal/secrets.js';

const [customer, GROUP, ECHO] = ['typescript', 'typescript/site', 'typescript/site/echo'];
const BEFORE_ALL_EVENTS = `evt_${'0'.repeat(32)}`;
const RESET = { code: 'ECONNRESET' };
const env = process.env as Record<`TEST_${'PROXY' | 'CONTROL' | 'ECHO' | 'GREETER' | 'VECTORS'}`, string>;

const warnings: string[] = [];
const logger = { warn: (message: string) => warnings.push(message) };
const warren = new sdk.Warren({ logger });
await warren.resources.create(GROUP, { name: 'echo', target: env.TEST_ECHO, callers: 'token' });
await warren.resources.create(GROUP, { name: 'greeter', target: env.TEST_GREETER, callers: 'token' });

const control = async (command: string) => Number(await (await fetch(`${env.TEST_CONTROL}/${command}`)).text());
const open = ({ host, port }: { host: string; port: number }) => connect({ host, port, allowHalfOpen: true });
const next = async <T>(stream: AsyncGenerator<T, void>) => (await stream.next()).value as T;

function proxied(options: sdk.WarrenOptions = {}) {
  process.env.HTTPS_PROXY = env.TEST_PROXY;
  const client = new sdk.Warren({ logger, ...options });
  delete process.env.HTTPS_PROXY;
  return client;
}

async function assertEchoes(socket: Socket) {
  socket.write('x');
  assert.equal(String(await once(socket, 'data')), 'x');
}

async function createAndDeleteGroup(name: string, owner = customer) {
  await warren.groups.delete((await warren.groups.create({ name, customer: owner })).id);
}

afterEach(async () => {
  warnings.length = 0;
  await control('pass');
});

test('sealing reproduces the published vectors', async () => {
  const vectors = JSON.parse(env.TEST_VECTORS);
  const key = new sdk.SiteKey(` ${vectors.site_key}\n`);
  assert.deepEqual([key.publicKey, sdk.fingerprint(key.publicKey)], [vectors.public_key, vectors.fingerprint]);
  assert.ok(!`${inspect(key)}${JSON.stringify(key)}`.includes(key.text));
  assert.ok(vectors.valid.length);
  for (const { name, value, policy, ephemeral_private_key, sealed } of vectors.valid) {
    const secret = { publicKey: key.publicKey, groupId: vectors.group_id, name, value };
    assert.equal(await sealJson(secret, policy, Buffer.from(ephemeral_private_key, 'hex')), sealed);
  }
});

test('sealing cannot produce the invalid vectors', async () => {
  const vectors = JSON.parse(env.TEST_VECTORS);
  assert.ok(vectors.invalid.length);
  for (const { name, reason, sealed: invalid } of vectors.invalid) {
    const [format, fingerprint, policy, ciphertext] = invalid.split('.');
    // Each vector either misuses a valid ciphertext, or has an invalid policy.
    const original = vectors.valid.find(({ sealed }: { sealed: string }) => sealed.endsWith(ciphertext));
    const { value, ephemeral_private_key } = original ?? vectors.valid[0];
    const secret = { publicKey: vectors.public_key, groupId: vectors.group_id, name, value };
    const sealing = sealJson(secret, Buffer.from(policy, 'base64url').toString(), Buffer.from(ephemeral_private_key, 'hex'));
    if (original) {
      const sealed = await sealing;
      assert.ok(sealed.startsWith(`${format}.${fingerprint}.${policy}.`) && sealed !== invalid, reason);
    } else {
      await assert.rejects(sealing, { name: 'TypeError', message: /policy/ }, reason);
    }
  }
});

test('sealing is randomized and needs the right key', async () => {
  const key = sdk.SiteKey.generate();
  const policy: sdk.Policy = { for: ['db:1'], use: ['database'] };
  const secret = { publicKey: key.publicKey, groupId: 'grp-1', name: 'a', value: 'b', policy };
  assert.notEqual(await sdk.seal(secret), await sdk.seal(secret));
  await assert.rejects(sdk.seal({ ...secret, publicKey: key.text }), TypeError);
  await assert.rejects(sdk.seal({ ...secret, value: '' }), TypeError);
  await assert.rejects(warren.setSecret(GROUP, 'other', secret), { name: 'InvalidRequestError', reason: 'unknown_site_key' });
});

test('errors are typed', async () => {
  await assert.rejects(warren.groups.get('no/where'), { name: 'NotFoundError', reason: 'unknown_group', maybeApplied: false });
  await assert.rejects(warren.callers.create({ name: 'a', allow: [ECHO], ttl: 'soon' }), { status: 400, field: 'ttl' });
  await assert.rejects(warren.resources.update(GROUP, 'echo', { description: 'a', expected_revision: 1 }), sdk.ConflictError);
  await assert.rejects(warren.resources.delete(GROUP, '..'), TypeError);
  await assert.rejects(new sdk.Warren({ token: 'wrong' }).users.whoami(), sdk.AuthenticationError);
  // @ts-expect-error The types reject a misspelled field, as the gateway does.
  await assert.rejects(warren.groups.create({ name: 'a', custmer: 'b' }), sdk.InvalidRequestError);
});

test('untrusted gateway is refused', async () => {
  const { SSL_CERT_FILE, WARREN_CA } = process.env;
  process.env.SSL_CERT_FILE = WARREN_CA;
  const client = new sdk.Warren({ maxRetries: 0, logger });
  process.env.SSL_CERT_FILE = SSL_CERT_FILE;
  await assert.rejects(client.users.whoami(), { name: 'TransportError', message: /certificate/ });
  await assert.rejects(client.events({ after: BEFORE_ALL_EVENTS }).next(), { name: 'TransportError', message: /certificate/ });
  await using local = await client.forward(ECHO);
  await assert.rejects(buffer(open(local)), RESET);
  assert.match(String(local.lastError), /certificate/);
});

test('new connection is used if the gateway responds before the request is sent', async (context) => {
  // Stalls the event loop right after the ClientHello has been written.
  const { onSocket } = ClientRequest.prototype;
  context.mock.method(ClientRequest.prototype, 'onSocket', function (this: ClientRequest, socket: Socket) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 300);
    onSocket.call(this, socket);
  });
  await new sdk.Warren({ maxRetries: 0, logger }).users.whoami();
});

test('change is applied once if its response is lost', async () => {
  const [client, lost] = [proxied({ maxRetries: 8 }), await control('lost-responses')];
  await client.users.whoami();
  await control('lose');
  assert.equal((await client.groups.create({ name: 'once', customer })).name, 'once');
  assert.equal(await control('lost-responses'), lost + 1);
});

test('waits time out or are canceled', async () => {
  const group = await warren.groups.create({ name: 'empty', customer });
  await assert.rejects(warren.waitForAgent(group.id, { timeoutMs: 0 }), sdk.WaitTimeoutError);
  await control('stall');
  await assert.rejects(proxied({ maxRetries: 0, timeoutMs: 100 }).users.whoami(), { name: 'TransportError', message: /timed out/ });
  await assert.rejects(proxied().users.whoami({ signal: AbortSignal.timeout(100) }), { name: 'TimeoutError' });
});

test('pagination returns every item', async () => {
  const names = [];
  for await (const { name } of warren.resources.listAll({ group: GROUP, page_size: 2 })) names.push(name);
  assert.deepEqual(names, ['db', 'echo', 'greeter']);
});

test('lease is released when the block or callback fails', async () => {
  let [caller, reset] = ['', Promise.resolve()];
  const use = async (lease: sdk.Lease) => {
    const socket = open(lease);
    await assertEchoes(socket);
    assert.ok(!`${inspect(lease)}${JSON.stringify(lease)}`.includes(lease.password));
    [caller, reset] = [lease.caller, assert.rejects(buffer(socket), RESET)];
    throw new RangeError();
  };
  const block = async () => {
    await using lease = await warren.lease(ECHO);
    await use(lease);
  };
  for (const run of [block, () => warren.withLease(ECHO, { localPort: true }, use)]) {
    await assert.rejects(run, RangeError);
    await assert.rejects(warren.callers.get(caller), sdk.NotFoundError);
    await reset;
  }
});

test('failed lease leaves no caller', async () => {
  const name = 'ts-failed';
  await warren.customers.create({ name: 'typescript-other' });
  for (const localPort of [false, true]) await assert.rejects(warren.lease(`${GROUP}/none`, { name, localPort }), sdk.NotFoundError);
  await assert.rejects(warren.lease(ECHO, { name, customer: 'typescript-other' }), sdk.ApiError);
  await assert.rejects(warren.lease(ECHO, { name, customer: '' }), TypeError);
  assert.deepEqual((await warren.callers.list({ search: name })).callers, []);
});

test('failed release is logged', async () => {
  await proxied({ maxRetries: 0 }).withLease(ECHO, {}, () => control('down'));
  assert.match(warnings.join(), /failed to release lease/);
});

test('query runs through a local port and a proxy', async () => {
  await using lease = await proxied().lease(`${GROUP}/db`, { localPort: true });
  const client = new pg.Client({ host: lease.host, port: lease.port, user: lease.user, database: lease.database });
  await client.connect();
  assert.deepEqual((await client.query('SELECT current_user')).rows, [{ current_user: 'app' }]);
  await client.end();
});

test('local port applies backpressure and forwards half-close', async () => {
  await using lease = await warren.lease(ECHO, { localPort: true });
  const [socket, block, sent] = [open(lease), randomBytes(1 << 20), [] as Buffer[]];
  await assertEchoes(socket);
  socket.pause();
  do assert.ok(sent.push(block) < 256);
  while (await Promise.race([new Promise((resolve) => socket.write(block, () => resolve(true))), sleep(300)]));
  assert.ok((await buffer(socket.end())).equals(Buffer.concat(sent)));
  assert.deepEqual(warnings, []);
});

test('client can send after the target half-closes', async () => {
  await using lease = await warren.lease(`${GROUP}/greeter`, { localPort: true });
  const socket = open(lease);
  let greeting = '';
  await once(socket.on('data', (chunk) => (greeting += chunk)), 'end');
  assert.equal(greeting, 'hello');
  socket.end(Buffer.alloc(300_000));
  while ((await control('uploaded')) !== 300_000 && !lease.lastError) await sleep(50);
  assert.deepEqual(warnings, []);
});

test('interrupted tunnel resets the client, and the error has a cause', async () => {
  const failed = proxied().withLease(ECHO, { localPort: true }, async (lease) => {
    const socket = open(lease);
    await assertEchoes(socket);
    await Promise.all([assert.rejects(buffer(socket), RESET), control('down')]);
    assert.match(String(lease.lastError), /interrupted/);
    await buffer(open(lease)).finally(() => control('pass'));
  });
  await assert.rejects(failed, (error: NodeJS.ErrnoException) => {
    assert.equal(error.code, 'ECONNRESET', error);
    return /the proxy responded to CONNECT with 503/.test(String(error.cause));
  });
});

test('dead host resets waiting and sending clients', async () => {
  await using local = await proxied().forward(ECHO);
  const sending = open(local);
  const sockets = [open(local), sending];
  await Promise.all(sockets.map(assertEchoes));
  await control('silent');
  sending.write('x');
  await Promise.all(sockets.map((socket) => assert.rejects(buffer(socket), RESET)));
});

test('rejection is explained and token file is reread', async () => {
  writeFileSync('caller.token', 'wrong');
  await using local = await new sdk.Warren({ token: '@caller.token', logger }).forward(ECHO);
  await assert.rejects(buffer(open(local)), RESET);
  assert.equal(local.lastError?.reason, 'invalid_token');
  assert.match(warnings.join(), /invalid token/);
  writeFileSync('caller.token', `${(await warren.callers.create({ name: 'ts-file', allow: [ECHO] })).token}\n`);
  assert.equal(String(await buffer(open(local).end('x'))), 'x');
});

test('events end when the token is revoked', async () => {
  const { token } = await warren.users.create({ name: 'typescript-reader', role: 'viewer' });
  const stream = new sdk.Warren({ token, logger }).events({ after: BEFORE_ALL_EVENTS });
  await next(stream);
  await warren.users.delete('typescript-reader');
  await assert.rejects(async () => {
    while (await next(stream));
  }, { status: 401 });
});

test('events resume without loss or repetition', async () => {
  const filter = { customer, type: 'warren.group.deleted' };
  const owner = (await warren.customers.create({ name: 'typescript-events' })).name;
  const stream = proxied({ maxRetries: 0 }).events({ ...filter, customer: owner, after: BEFORE_ALL_EVENTS });
  await createAndDeleteGroup('first', owner);
  assert.equal((await next(stream)).data.group?.name, 'first');
  await control('down');
  const second = next(stream);
  await createAndDeleteGroup('second', owner);
  // The filter must not depend on the name.
  await warren.customers.delete(owner);
  while (!warnings.join().includes('failed to list events')) await sleep(50);
  await control('pass');
  assert.equal((await second).data.group?.name, 'second');
  await stream.return();
  // Without `after`, earlier events are skipped.
  await createAndDeleteGroup('earlier');
  while (!(await warren.lifecycleEvents.list(filter)).events.length) await sleep(50);
  const fresh = warren.events(filter);
  const event = next(fresh);
  do await createAndDeleteGroup('third');
  while (!(await Promise.race([event, sleep(200)])));
  assert.equal((await event).data.group?.name, 'third');
  await fresh.return();
});

test('webhook from the gateway verifies unless changed', async () => {
  let [body, headers]: [Buffer, IncomingHttpHeaders] = [Buffer.alloc(0), {}];
  const server = createServer(async (request, response) => {
    [body, headers] = [await buffer(request), request.headers];
    response.end();
  });
  await once(server.unref().listen(0, '127.0.0.1'), 'listening');
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/`;
  const { webhook, secret } = await warren.webhooks.create({ url, customer });
  await warren.webhooks.test(webhook.id);
  await warren.webhooks.delete(webhook.id);
  server.close().closeAllConnections();
  assert.match(sdk.verifyWebhook(secret, body, headers).type, /^warren\./);
  assert.match(sdk.verifyWebhook(secret, String(body), new Headers(headers as Record<string, string>)).type, /^warren\./);
  assert.throws(() => sdk.verifyWebhook(secret, `${body} `, headers), sdk.WebhookVerificationError);
  assert.throws(() => sdk.verifyWebhook(secret, body, {}), sdk.WebhookVerificationError);
});
