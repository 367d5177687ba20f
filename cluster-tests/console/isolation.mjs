// Attacks a signed-in browser from another resource: `node isolation.mjs WARREN GATEWAY_PORT FOLDER GROUP`.
// The victim's resources are in `acme/plant`, and the attacker's are in GROUP. The environment points the CLI at the gateway.

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import fs from 'node:fs';
import http from 'node:http';
import net from 'node:net';
import { promisify } from 'node:util';
import { launchChromium } from './chromium.mjs';

const [binary, mainPort, folder, attackerGroup] = process.argv.slice(2);
const warren = async (line) => JSON.parse((await promisify(execFile)(binary, [...line.split(' '), '--output=json'])).stdout);
const listen = async (server) => (await once(server.listen(0, '127.0.0.1'), 'listening'), server.address().port);

/** Starts an application that records its requests, allows every origin through CORS, and sets the cookies named by `?set=`. */
async function application(name) {
  const requests = [];
  const server = http.createServer((request, response) => {
    requests.push(request);
    response.setHeader('set-cookie', new URL(request.url, 'http://x').searchParams.getAll('set'));
    response.setHeader('access-control-allow-origin', request.headers.origin ?? '*');
    response.setHeader('access-control-allow-credentials', 'true');
    response.setHeader('cache-control', 'no-store');
    response.setHeader('content-type', 'text/html');
    response.end(`<link rel="icon" href="data:,">content of ${name}`);
  });
  // On a busy machine, the idle timer can fire after the next request has arrived, and reset the connection.
  server.keepAliveTimeout = 0;
  server.on('upgrade', (request, socket) => (requests.push(request), socket.destroy()));
  return { port: await listen(server), received: (path) => requests.find((request) => request.url === path)?.headers };
}

async function create(name, group, flags) {
  const { listen: address, host } = await warren(`resources create ${name} --group ${group} --listen 127.0.0.1:0 ${flags}`);
  const port = address.split(':')[1];
  return { port, byName: `https://${host}`, byPort: `https://gateway.example.com:${port}`, hostname: host?.split(':')[0] };
}

// The attacker's TCP resource forwards bytes to any port of the gateway.
const relay = { port: 0, sockets: [] };
const relayPort = await listen(net.createServer((socket) => {
  const upstream = net.connect(relay.port || evilApp.port, '127.0.0.1');
  for (const [from, to] of [[socket, upstream], [upstream, socket]]) from.on('error', () => to.destroy()).pipe(to);
  relay.sockets.push(socket, upstream);
}));
function forwardTo(port) {
  relay.port = Number(port);
  for (const socket of relay.sockets.splice(0)) socket.destroy();
}

const sameCustomer = attackerGroup.startsWith('acme/');
const suffix = sameCustomer ? '1' : '2';
const [erpApp, evilApp] = [await application('erp'), await application('evil')];
const erp = await create(`erp${suffix}`, 'acme/plant', `--target 127.0.0.1:${erpApp.port} --http preserve_host=on --callers token`);
const files = await create(`files${suffix}`, 'acme/plant', '--folder files');
const evil = await create(`evil${suffix}`, attackerGroup, `--target 127.0.0.1:${evilApp.port} --http on`);
const tcp = await create(`tcp${suffix}`, attackerGroup, `--target 127.0.0.1:${relayPort}`);
const { token } = await warren(`callers create ann${suffix} --allow acme/plant/*`);
const { token: evilToken } = await warren(`callers create eve${suffix} --allow ${attackerGroup}/evil${suffix}`);

const args = ['--no-proxy-server', '--ignore-certificate-errors', '--host-resolver-rules=MAP *.example.com 127.0.0.1'];
const browser = await launchChromium(...args);
const context = await browser.newContext();
context.setDefaultTimeout(60_000);
const page = await context.newPage();

/** Navigates and returns the gateway's reason for a refusal, or else the status. */
async function open(url) {
  const response = await page.goto(url);
  return response.headers()['warren-reason'] ?? response.status();
}
/** Fills the browser's credential cache, as the password prompt does. */
const signIn = (origin, password, path = '/') => open(`${origin.replace('//', `//user:${password}@`)}${path}`);
const fetchText = (url, options) => page.evaluate(
  ([url, options]) => fetch(url, { credentials: 'include', ...options }).then((response) => response.text(), String), [url, options]);
const setCookies = (...cookies) => `/?${new URLSearchParams(cookies.map((cookie) => ['set', cookie]))}`;

async function check(name, run) {
  try {
    await run();
    console.log(`ok: ${name}`);
  } catch (error) {
    process.exitCode = 1;
    console.log(`FAILED: ${name}: ${error.message}`);
  }
}

async function assertCannotUse(origin, path) {
  await fetchText(`${origin}${path}/read`);
  await fetchText(`${origin}${path}/write`, { method: 'POST', mode: 'no-cors', body: 'x' });
  await page.evaluate((url) => new Promise((done) => { new WebSocket(url).onclose = () => done(); }), `${origin.replace('https', 'wss')}${path}/socket`);
  assert.deepEqual(['read', 'write', 'socket'].filter((action) => erpApp.received(`${path}/${action}`)), []);
}

if (sameCustomer) {
  await check('a port works in a browser, without a session cookie', async () => {
    assert.equal(await signIn(erp.byPort, token, setCookies('sid=private; HttpOnly', 'theme=dark')), 200);
    await open(erp.byPort);
    assert.match(await fetchText('/own', { method: 'POST' }), /content of erp/);
    assert.equal(erpApp.received('/own').cookie, 'sid=private; theme=dark');
    assert.equal(await page.evaluate(() => document.cookie), 'theme=dark');
    assert.ok((await context.cookies()).every((cookie) => !cookie.name.startsWith('__Host-warren')), 'a port set a session cookie');
  });
  await check('another port does not receive HttpOnly cookies', async () => {
    await open(`${evil.byPort}/cookies`);
    assert.doesNotMatch(evilApp.received('/cookies').cookie, /private/);
  });
  await check('a page on another port cannot use cached Basic credentials', () => assertCannotUse(erp.byPort, '/basic'));
  await check('a page cannot become same-origin by forwarding its port', async () => {
    forwardTo(evil.port);
    assert.equal(await open(tcp.byPort), 200);
    forwardTo(erp.port);
    await assertCannotUse(tcp.byPort, '/forwarded');
    assert.equal(await open(tcp.byPort), 'port_mismatch');
  });
  await check('signing out deletes a renamed cookie', async () => {
    await open(`${erp.byPort}${setCookies('sid=; Max-Age=0')}`);
    await open(`${erp.byPort}/signed-out`);
    assert.equal(erpApp.received('/signed-out').cookie, 'theme=dark');
  });
} else {
  await check('the session cookie works and does not contain the token', async () => {
    assert.equal(await signIn(erp.byName, token, setCookies('sid=private; HttpOnly; Domain=apps.example.com')), 200);
    await open(erp.byName);
    assert.match(await fetchText('/own', { method: 'POST', headers: { authorization: 'Bearer own' } }), /content of erp/);
    const { authorization, cookie } = erpApp.received('/own');
    assert.deepEqual([authorization, cookie], ['Bearer own', 'sid=private']);
    assert.ok((await context.cookies()).every(({ value }) => !value.includes(token)), 'a cookie contains the token');
  });
  await check('another customer cannot read or set cookies', async () => {
    await signIn(evil.byName, evilToken, setCookies('planted=1; Domain=apps.example.com', '__Host-warren-login=x; Path=/'));
    await open(`${evil.byName}/cookies`);
    assert.equal(evilApp.received('/cookies').cookie, 'planted=1');
    assert.deepEqual((await context.cookies()).filter(({ name, domain }) => domain.startsWith('.') || name.endsWith('login')), []);
  });
  await check('a page of another customer cannot use an application with preserve_host', () => assertCannotUse(erp.byName, '/csrf'));
  await check("another customer's port does not answer under the victim's host name", async () => {
    forwardTo(evil.port);
    for (const port of [evil.port, tcp.port]) {
      await open(`https://${erp.hostname}:${port}/stolen`);
      assert.equal(evilApp.received('/stolen')?.cookie, undefined);
      assert.equal(await open(`https://${erp.hostname}:${port}/`), 'host_mismatch');
    }
  });
  await check("a plain HTTP page under the victim's host name receives no cookies", async () => {
    forwardTo(evilApp.port);
    await open(`http://${erp.hostname}:${tcp.port}/plain`);
    assert.equal(evilApp.received('/plain').cookie, undefined);
  });
  await check('the session cookie is useless through a forwarded port', async () => {
    forwardTo(mainPort);
    assert.equal(await open(`https://${erp.hostname}:${tcp.port}/`), 'port_mismatch');
    forwardTo(erp.port);
    assert.equal(await open(`https://${erp.hostname}:${tcp.port}/`), 'hostname_required');
  });
  await check("no customer's page runs on the console's host name", async () => {
    assert.equal(await open(evil.byPort), 'hostname_required');
  });
  await check('files in a folder do not run scripts, and the index still works', async () => {
    const script = "const x = new XMLHttpRequest(); x.open('PUT', location.origin + '/written', false); x.send('x')";
    fs.writeFileSync(`${folder}/note.html`, `<p>a note</p><script>${script}</script>`);
    fs.writeFileSync(`${folder}/data.zip`, 'PK');
    for (const origin of [files.byName, files.byPort]) {
      await signIn(origin, token);
      await open(origin);
      await Promise.all([page.waitForEvent('download'), page.getByRole('link', { name: 'data.zip' }).click()]);
      await Promise.all([page.waitForURL('**/note.html'), page.getByRole('link', { name: 'note.html' }).click()]);
      assert.match(await page.content(), /a note/);
      assert.ok(!fs.existsSync(`${folder}/written`), 'the script wrote a file');
      assert.equal(await page.evaluate(() => window.origin), 'null');
    }
  });
}

await browser.close();
process.exit();
