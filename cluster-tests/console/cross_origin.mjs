// A SAML login and a CORS request through an HTTP resource: `node cross_origin.mjs WARREN KEY CERTIFICATE`.
// The identity provider is samlify, and the application uses node-saml. The environment points the CLI at the gateway.

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import http from 'node:http';
import { text } from 'node:stream/consumers';
import { promisify } from 'node:util';
import { SAML } from '@node-saml/node-saml';
import samlify from 'samlify';
import { launchChromium } from './chromium.mjs';

const USER = 'ann@corp.example';

const [binary, keyFile, certificateFile] = process.argv.slice(2);
const certificate = readFileSync(certificateFile, 'utf8');
const warren = async (line) => JSON.parse((await promisify(execFile)(binary, [...line.split(' '), '--output=json'])).stdout);

async function serve(handle) {
  const server = http.createServer(async (request, response) => {
    response.setHeader('content-type', 'text/html');
    response.end(await handle(request, response).catch((error) => `failed: ${error}`));
  });
  server.keepAliveTimeout = 0;
  await once(server.listen(0, '127.0.0.1').unref(), 'listening');
  return server.address().port;
}

const writes = [];
const appPort = await serve(async (request, response) => {
  response.setHeader('access-control-allow-origin', request.headers.origin ?? '*');
  if (request.method !== 'GET') writes.push(request.url);
  if (request.url === '/login') {
    response.writeHead(302, { location: await saml.getAuthorizeUrlAsync('', undefined, {}) });
    return '';
  }
  if (request.url !== '/saml/acs') return `content of ${request.url}`;

  const { profile } = await saml.validatePostResponseAsync(Object.fromEntries(new URLSearchParams(await text(request))));
  return `signed in as ${profile.nameID}`;
});

// Like Keycloak, an identity provider may hide its origin.
let referrerPolicy = 'strict-origin-when-cross-origin';
const idpPort = await serve(async (request, response) => {
  const { pathname, searchParams } = new URL(request.url, 'http://idp');
  if (pathname !== '/sso') return 'another page';

  const login = await idp.parseLoginRequest(sp, 'redirect', { query: Object.fromEntries(searchParams) });
  const { context, entityEndpoint } = await idp.createLoginResponse(sp, login, 'post', { email: USER });
  response.setHeader('referrer-policy', referrerPolicy);
  return `<form method=post action="${entityEndpoint}"><input type=hidden name=SAMLResponse value="${context}">` +
    '<button>Continue</button></form>';
});
const [idpOrigin, otherOrigin] = ['idp', 'other'].map((name) => `http://${name}.test:${idpPort}`);

const setOrigins = (...origins) =>
  warren(`resources update wiki --group site --http ${origins.map((origin) => `origin=${origin}`).join(',')}`);
const { host } = await warren(`resources create wiki --group site --target 127.0.0.1:${appPort} --http on --callers token`);
const { token } = await warren('callers create ann --allow site/wiki');
const app = `https://${host}`;

const { binding } = samlify.Constants.namespace;
// The request is the test's own, so its schema needs no check.
samlify.setSchemaValidator({ validate: async () => 'valid' });
const idp = samlify.IdentityProvider({
  entityID: idpOrigin,
  privateKey: readFileSync(keyFile, 'utf8'),
  signingCert: certificate,
  singleSignOnService: [{ Binding: binding.redirect, Location: `${idpOrigin}/sso` }],
  singleLogoutService: [{ Binding: binding.redirect, Location: `${idpOrigin}/logout` }],
});
const sp = samlify.ServiceProvider({
  entityID: 'wiki',
  wantAssertionsSigned: true,
  assertionConsumerService: [{ Binding: binding.post, Location: `${app}/saml/acs` }],
});
const saml = new SAML({
  issuer: 'wiki',
  entryPoint: `${idpOrigin}/sso`,
  callbackUrl: `${app}/saml/acs`,
  idpCert: certificate,
  wantAuthnResponseSigned: false,
  validateInResponseTo: 'always',
});

const rules = '--host-resolver-rules=MAP *.example.com 127.0.0.1, MAP *.test 127.0.0.1';
const browser = await launchChromium('--no-proxy-server', '--ignore-certificate-errors', rules);
const page = await browser.newPage();
page.setDefaultTimeout(60_000);

// Returns the gateway's reason for refusing the identity provider's form, or else the application's page.
async function logIn() {
  await page.goto(`${app}/login`);
  const [response] = await Promise.all([page.waitForResponse(`${app}/saml/acs`), page.getByRole('button').click()]);
  await page.waitForURL(`${app}/saml/acs`);
  return response.headers()['warren-reason'] ?? response.text();
}

// Sends a request that needs a preflight from a page of `origin`.
async function putFrom(origin, path) {
  await page.goto(origin);
  const options = { method: 'PUT', headers: { authorization: `Bearer ${token}` } };
  return page.evaluate(([url, init]) => fetch(url, init).then((response) => response.text(), () => 'blocked'), [app + path, options]);
}

// This fills the browser's credential cache, as the password prompt does.
await page.goto(app.replace('//', `//ann:${token}@`));

// By default, no other origin is accepted.
assert.equal(await logIn(), 'origin_not_allowed');
assert.equal(await putFrom(idpOrigin, '/closed'), 'blocked');
assert.deepEqual(writes, []);

await setOrigins(idpOrigin);
assert.equal(await logIn(), `signed in as ${USER}`);
assert.equal(await putFrom(idpOrigin, '/listed'), 'content of /listed');
assert.equal(await putFrom(otherOrigin, '/unlisted'), 'blocked');

await setOrigins(otherOrigin);
assert.equal(await logIn(), 'origin_not_allowed');

referrerPolicy = 'no-referrer';
await setOrigins(idpOrigin);
assert.equal(await logIn(), 'origin_not_allowed');
await setOrigins('null:/saml/acs');
assert.equal(await logIn(), `signed in as ${USER}`);

assert.deepEqual(writes, ['/saml/acs', '/listed', '/saml/acs']);
await browser.close();
