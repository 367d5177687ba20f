// The fields of the resource form, for each type of resource.

import { actionButton, el } from '../dom.js';
import { conditional, disclosure, radioGroup } from '../ui/form-parts.js';
import { field, formValues } from '../ui/forms.js';
import { callout } from '../ui/layout.js';
import { LOCAL_TYPES, LOGIN_TYPES, alwaysNeedsToken } from './resource-request.js';
import { t } from '../i18n.js';

/** @typedef {(name: string, label: string, hint?: string, attributes?: FieldAttributes) => FieldElement} Input */
/** @typedef {(name: string, label: string, hint: string, required?: boolean) => FieldElement} SecretInput */
/** @typedef {{type: Api.ResourceType, input: Input, secret: SecretInput}} Parts */

// The name of each type, what it is for, and a sample target.
/** @type {Record<string, {label: string, description: string, sample?: string}>} */
export const RESOURCE_TYPES = {
  postgres: { label: 'PostgreSQL', description: t`Callers log in with a token`, sample: 'db.corp:5432' },
  mysql: { label: t`MySQL or MariaDB`, description: t`Callers log in with a token`, sample: 'db.corp:3306' },
  sqlserver: { label: 'SQL Server', description: t`Callers log in with a token`, sample: 'db.corp:1433' },
  ldap: { label: t`LDAP directory`, description: t`Callers bind with a token`, sample: 'dc1.corp:636' },
  http: { label: t`HTTP application`, description: t`A website or an API`, sample: 'erp.corp:443' },
  folder: { label: t`Folder`, description: t`Files over WebDAV and S3` },
  commands: { label: t`Commands`, description: t`Scripts over HTTP and MCP` },
  tcp: { label: t`TCP service`, description: t`Any other protocol, unchanged`, sample: 'files.corp:22' },
};

// Returns the fields for `initial`, the result of `initialValues`. `secrets` lists the names of the group's secrets.
/** @param {{group: Api.Group, secrets: string[]}} wizard @param {FormValues} initial */
export function resourceFields({ group, secrets }, initial) {
  const { type } = initial;
  /** @type {Input} */
  const input = (name, label, hint, attributes) => field(name, label, hint, typeof initial[name] === 'boolean'
    ? { type: 'checkbox', checked: initial[name] }
    : { value: initial[name], ...attributes });
  const suggestions = el('datalist', { id: 'secret-names' }, secrets.map((value) => el('option', { value })));
  /** @type {SecretInput} */
  const secret = (name, label, hint, required) =>
    withNewSecretButton(input(name, label, hint, { list: suggestions.id, required }), group, initial);
  const hasTarget = !LOCAL_TYPES.includes(type);
  const parts = { type, input, secret };
  return [
    !initial.name && input('name', t`Name`, t`Lowercase letters, digits and hyphens. For example, orders`,
      { required: true }),
    hasTarget ? input('target', t`Target`,
      t`The host and port that agents connect to. For example, ${RESOURCE_TYPES[type].sample}`, { required: true })
      : entryField(parts),
    LOGIN_TYPES.includes(type) && loginFields(parts),
    type === 'http' && httpAuthFields(parts),
    hasTarget && type !== 'tcp' && tlsFields(parts),
    accessFields(parts, initial),
    input('description', t`Description`),
    disclosure(t`Advanced settings`, advancedFields(parts, hasTarget)),
    suggestions,
  ];
}

/** @param {Parts} parts */
function entryField({ type, input }) {
  const example = type === 'folder' ? 'folders:\n  invoices:\n    path: /srv/invoices'
    : 'commands:\n  tools:\n    reindex:\n      run: [/usr/local/bin/reindex]\n      user: inherit';
  const hint = t`Only the site can define what is shared. Add an entry like this to each agent, and reload it:`;
  return [
    input('entry', t`Name in the agents’ config file`, hint, { required: true }),
    el('pre', {}, example),
  ];
}

/** @param {Parts} parts */
function loginFields({ type, input, secret }) {
  return [
    input('user', type === 'ldap' ? t`Bind DN` : t`User`, t`The account that agents log in with.`, { required: true }),
    secret('secret', t`Password secret`, t`A secret that is stored in Warren or defined on the agents.`, true),
    type !== 'ldap' && input('database', t`Default database`, t`Optional. Callers can choose another one.`),
  ];
}

/** @param {Parts} parts */
function httpAuthFields({ input, secret }) {
  const methods = [
    ['', t`None`], ['basic', 'Basic'], ['bearer', t`Bearer token`], ['header', t`Custom header`], ['ntlm', 'NTLM'],
    ['oauth', t`OAuth client credentials`],
  ];
  /** @param {string[]} names @param {...Child} fields */
  const only = (names, ...fields) => conditional(({ auth }) => names.includes(auth), fields);
  return [
    input('auth', t`Authentication`, t`The credentials that agents add to each request.`, { options: methods }),
    only(['basic', 'ntlm'], input('user', t`User`, '', { required: true })),
    only(['header'], input('header', t`Header name`, t`For example, x-api-key`, { required: true })),
    only(['oauth'], input('token_url', t`Token URL`, '', { type: 'url', required: true }),
      input('client_id', t`Client ID`, '', { required: true }), input('scopes', t`Scopes`, t`Separated by spaces.`)),
    conditional(({ auth }) => auth, secret('secret', t`Secret`, t`The password, token or header value.`, true)),
  ];
}

/** @param {Parts} parts */
function tlsFields({ type, input, secret }) {
  const isHttp = type === 'http';
  const modes = [
    ['', isHttp ? t`Default: verify on ports 443 and 8443` : t`Default`], ['disable', t`No TLS`],
    ...(isHttp ? [] : [['prefer', t`Use TLS if offered`], ['require', t`Require TLS`]]),
    ['verify', t`Require TLS and verify the certificate`],
  ];
  return [
    input('tls', t`TLS to the target`, '', { options: modes }),
    conditional(({ tls }) => tls === 'verify',
      secret('tls_ca', t`CA secret`, isHttp ? t`Defaults to the agents’ system CAs.` : t`Or enter a fingerprint.`),
      input('tls_pin', t`Certificate fingerprint`, t`The certificate’s SHA-256 digest, instead of a CA.`)),
  ];
}

// Nothing is preselected for a port that can be unprotected, so the user has to choose.
/** @param {Parts} parts @param {FormValues} initial */
function accessFields({ type, input }, initial) {
  /** @param {FormValues} values */
  const tokenOptional = (values) => !alwaysNeedsToken({ type, ...values });
  const choices = radioGroup('callers', t`Who can connect`, [
    ['token', t`Callers with a token`, type === 'tcp' ? t`Through a dedicated port or a forwarded local port.` : ''],
    ['networks', t`Clients in these networks`],
    ['tcp', 'http'].includes(type) && ['open', t`Anyone who can reach the port`],
    initial.callers === 'auto' && ['auto', t`Anyone if the port is on a loopback address, and otherwise only callers`],
  ], initial.callers);
  return [
    choices,
    conditional(({ callers }) => callers === 'networks',
      input('allowed_networks', t`Allowed networks`, t`For example, 10.0.0.0/8, 192.0.2.7`, { required: true })),
    conditional((values) => values.callers === 'networks' && tokenOptional(values),
      callout('info', t`Clients in these networks need no token.`)),
    conditional((values) => values.callers === 'open' && tokenOptional(values),
      callout('warn', t`Warren will not authenticate clients. Only the target’s own login protects it.`)),
    conditional((values) => values.callers && values.callers !== 'token' && !tokenOptional(values),
      callout('info', t`Clients also need a token, because this resource uses the site’s credentials or files.`)),
  ];
}

/** @param {Parts} parts @param {boolean} hasTarget */
function advancedFields({ type, input, secret }, hasTarget) {
  const policies = [
    ['p2c', t`Better of two random agents`], ['round_robin', t`Round robin`], ['least_sessions', t`Fewest sessions`],
    ['sticky', t`Sticky by caller`], ['active_standby', t`Active and standby`],
  ];
  return [
    input('display_name', t`Display name`),
    input('listen', t`Gateway port`, t`PORT or IP:PORT. By default, the gateway assigns one.`),
    hasTarget && input('fallback_targets', t`Fallback targets`, t`Used in order while the target fails.`),
    type === 'http' && [
      input('preserve_host', t`Forward the caller’s Host header`),
      conditional((values) => !values.preserve_host, input('host', t`Host header`, t`Defaults to the target’s host.`)),
      secret('client_certificate', t`Client certificate secret`, t`For mTLS to the application.`),
      input('allowed_origins', t`Allowed origins`, t`Other sites whose pages may send requests, such as https://login.example.com for SAML.`),
    ],
    input('policy', t`Load balancing`, '', { options: policies }),
    input('agent_names', t`Agents`, t`The names of the agents that serve this resource. By default, all do.`),
    input('agent_labels', t`Agent labels`, t`Only agents with all of these labels, each as KEY=VALUE.`),
    input('max_sessions', t`Session limit`, t`For the whole group.`, { type: 'number', min: 0 }),
    input('bandwidth', t`Bandwidth limit`, t`For example, 90Mbit`),
    input('health_check_off', t`Turn off health checks`),
    conditional((values) => !values.health_check_off,
      input('health_check_interval', t`Health check interval in seconds`, '', { type: 'number', min: 1, max: 86_400 }),
      applicationCheckFields(type, input)),
    hasTarget && input('proxy_protocol', t`Send the client’s address with the PROXY protocol`),
  ];
}

/** @param {Api.ResourceType} type @param {Input} input */
function applicationCheckFields(type, input) {
  return [
    ['http', 'tcp'].includes(type) && [
      input('health_check_path', t`HTTP health check path`, t`For example, /healthz`),
      input('health_check_status', t`Expected status`, t`Defaults to 200-399.`),
    ],
    type === 'tcp' && [
      input('health_check_send', t`Text that health checks send`, t`For services that do not speak HTTP.`),
      input('health_check_expect', t`Expected response`, t`Text that the response must contain.`),
    ],
    ['postgres', 'mysql'].includes(type) && input('health_check_writable', t`Require a server that accepts writes`),
  ];
}

// Adds a button that stores a secret, with a policy that allows just what the form has so far.
/** @param {FieldElement} secretField @param {Api.Group} group @param {FormValues} initial */
function withNewSecretButton(secretField, group, initial) {
  const { input } = secretField;
  const create = async () => {
    const values = { ...initial, ...formValues(/** @type {HTMLFormElement} */ (input.form)) };
    const passwordUse =
      { header: `header:${values.header}`, oauth: 'oauth-client', '': 'database' }[/** @type {string} */ (values.auth)];
    const [suffix, use] = {
      secret: [values.auth ? 'credentials' : 'password', passwordUse ?? 'authorization'],
      tls_ca: ['ca', 'ca-bundle'],
      client_certificate: ['certificate', 'client-certificate'],
    }[/** @type {'secret' | 'tls_ca' | 'client_certificate'} */ (input.name)];
    const policy = {
      servers: [values.target, values.fallback_targets].filter(Boolean),
      uses: [use],
      token_url: values.token_url,
      virtual_hosts: values.host ? [values.host.replace(/:\d+$/, '')] : [],
    };
    const { setSecret } = await import('../secrets/secret-form.js');
    await setSecret(group, { name: input.value || (values.name && `${values.name}-${suffix}`), policy }, (name) => {
      input.value = name;
      input.dispatchEvent(new Event('input', { bubbles: true }));
    });
  };
  const row = el('div', { class: 'input-row' });
  input.replaceWith(row);
  row.append(input, actionButton(t`New secret`, create));
  return secretField;
}
