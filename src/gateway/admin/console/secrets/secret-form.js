// The dialog that seals a secret with its policy in the browser, and stores the result.

import { encodePath, get, put } from '../api.js';
import { closeButton, formDialog, openDialog } from '../ui/dialog.js';
import { el } from '../dom.js';
import { conditional, disclosure, followConditions } from '../ui/form-parts.js';
import { FieldError, field } from '../ui/forms.js';
import { callout, toast } from '../ui/layout.js';
import { splitList } from '../resources/resource-request.js';
import { MAX_VALUE_BYTES, seal, sealingProblem } from './seal.js';
import { sealingKeyFields } from './sealing-key.js';
import { t } from '../i18n.js';

/** @typedef {Partial<Api.SecretPolicy>} Policy */

const HEADER_PREFIX = 'header:';

// Opens the dialog. `secret` is a stored secret to update, or has a suggested `name` and `policy` for a new one.
// `onSaved` receives the secret's name.
/**
 * @param {Api.Group} group
 * @param {Partial<Omit<Api.Secret, 'policy'>> & {policy?: Policy}} secret
 * @param {(name: string) => unknown} onSaved
 */
export async function setSecret(group, secret, onSaved) {
  const isStored = Boolean(secret.update_time);
  const title = isStored ? t`Update secret ${secret.name}` : t`Add secret`;
  /** @param {...string} reason */
  const refuse = (...reason) => openDialog(title, callout('warn', reason), closeButton(t`Close`));
  const problem = await sealingProblem();
  if (problem) {
    return refuse(t`Secrets cannot be encrypted here.`, ' ', problem, ' ', t`You can also use the CLI.`);
  }
  const { secrets, site_keys: reported } = await get(encodePath('groups', group.id, 'secrets')).catch((error) => {
    if (error.reason !== 'no_agent_available') throw error;
    return { secrets: [], site_keys: [] };
  });
  if (!reported.some((key) => key.public_key)) {
    return refuse(t`No connected agent has a site key, which is needed to encrypt a secret.`, ' ',
      t`Add an agent with a site key, or install a key on the existing agents.`);
  }
  const key = await sealingKeyFields(group, reported);
  const dialog = formDialog(title, [
    !isStored && ['name', t`Name`, '', { value: secret.name, required: true }],
    conditional((values) => !values.file?.name, field('value', t`Value`,
      t`This page encrypts the value before it sends it.`, { type: 'password', autocomplete: 'new-password' })),
    ['file', t`Or a file`, t`For certificates and keys in PEM format.`, { type: 'file' }],
    ...policyFields(secret.policy ?? {}),
    ...key.fields,
  ], t`Encrypt and save`, async (values) => {
    const name = isStored ? secret.name : values.name.trim();
    if (!isStored && secrets.some((other) => other.name === name)) {
      throw new FieldError('name', t`A secret with this name already exists.`);
    }
    const value = await readValue(values);
    const policy = JSON.stringify(readPolicy(values, secret.policy));
    const sealed = await seal({ publicKey: await key.resolve(values), groupId: group.id, name, value, policy });
    await put(encodePath('groups', group.id, 'secrets', name), { sealed_value: sealed }).catch((error) => {
      // The API's error names the sealed value, but the user controls only its policy.
      throw new Error(error.message.replace(/^sealed_value: must be encrypted[^:]*: /, ''));
    });
    toast(t`Saved secret ${name}.`);
    await onSaved(name);
  });
  return followConditions(/** @type {HTMLFormElement} */ (dialog.querySelector('form')));
}

/** @param {Policy} policy */
function policyFields({ servers = [], uses = ['database', 'authorization'], ...policy }) {
  const headers = uses.filter((use) => use.startsWith(HEADER_PREFIX)).map((use) => use.slice(HEADER_PREFIX.length));
  /** @param {string[]} option */
  const choice = ([value, label]) => field('use', label, '', {
    type: 'checkbox', value, checked: uses.some((use) => use.split(':')[0] === value),
  });
  const hasTlsSettings = Boolean(policy.min_tls || policy.server_ca_count || policy.server_pins?.length
    || policy.virtual_hosts?.length || policy.allow_weak_auth);
  const hasLimits = Boolean(policy.users?.length || policy.methods?.length || policy.paths?.length || policy.read_only
    || policy.max_failed_logins || policy.no_lockout);
  return [
    field('servers', t`Allowed servers`, t`Only these can receive it. For example, db.corp:5432, *.corp:443`,
      { value: servers.join(', '), required: true }),
    el('fieldset', { class: 'options two-columns' }, el('legend', {}, t`Allowed uses`), [
      ['database', t`Database or LDAP login`], ['authorization', t`HTTP Basic, Bearer or NTLM`],
      ['header', t`HTTP header`], ['oauth-client', t`OAuth client secret`],
      ['client-certificate', t`Client certificate`], ['ca-bundle', t`CA certificates`],
    ].map(choice)),
    conditional(({ use }) => use.includes('header'),
      field('headers', t`Header names`, '', { value: headers.join(', '), required: true })),
    conditional(({ use }) => use.includes('oauth-client'),
      field('token_url', t`OAuth token URL`, '', { type: 'url', value: policy.token_url, required: true })),
    disclosure(t`Server verification`, verificationFields(policy), hasTlsSettings),
    disclosure(t`Account limits`, limitFields(policy), hasLimits),
  ];
}

/** @param {Policy} policy */
function limitFields(policy) {
  return [
    field('users', t`Allowed user names`, t`By default, any.`, { value: policy.users?.join(', ') }),
    field('methods', t`Allowed HTTP methods`, t`For example, GET, HEAD`, { value: policy.methods?.join(', ') }),
    field('paths', t`Allowed HTTP paths`, t`Each includes the paths below it.`, { value: policy.paths?.join(', ') }),
    field('read_only', t`Read-only LDAP`, t`Agents refuse operations that change the directory.`,
      { type: 'checkbox', checked: policy.read_only }),
    field('max_failed_logins', t`Maximum failed logins`, t`From 1 to 7 in a row, before agents pause for 31 minutes. By default, 7.`,
      { value: policy.max_failed_logins?.toString() }),
    field('no_lockout', t`The account has no lockout`, t`Agents never suspend its logins.`,
      { type: 'checkbox', checked: policy.no_lockout }),
  ];
}

/** @param {Policy} policy */
function verificationFields(policy) {
  const modes = [['', t`Default`], ['verify', t`Verified TLS`], ['require', t`Any TLS`], ['none', t`No TLS required`]];
  return [
    field('min_tls', t`Minimum TLS`, t`By default, methods that send the value itself need verified TLS.`,
      { options: modes, value: policy.min_tls }),
    field('server_ca', t`Server CA certificates`, t`In PEM format. By default, agents use their system’s CAs.`,
      { type: 'textarea', rows: 3 }),
    Boolean(policy.server_ca_count) &&
      field('drop_ca', t`Remove the current CA certificates`, '', { type: 'checkbox' }),
    field('server_pins', t`Server certificate fingerprints`, t`Each as sha256:HEX.`,
      { value: policy.server_pins?.join(', ') }),
    field('virtual_hosts', t`Allowed virtual hosts`, t`By default, only the target’s own host name.`,
      { value: policy.virtual_hosts?.join(', ') }),
    field('allow_weak_auth', t`Allow weak authentication`, t`PostgreSQL MD5, and SCRAM with few iterations.`,
      { type: 'checkbox', checked: policy.allow_weak_auth }),
  ];
}

/** @param {FormValues} values */
async function readValue({ file, value, use }) {
  if (!file.name && !value) throw new FieldError('value', t`Enter a value or choose a file.`);
  if (!file.name) return value;
  if (file.size > MAX_VALUE_BYTES) throw new FieldError('file', t`The file is larger than ${MAX_VALUE_BYTES} bytes.`);
  const text = decodeText(new Uint8Array(await file.arrayBuffer()));
  if (text === undefined) throw new FieldError('file', t`The file is not UTF-8 or UTF-16 text.`);
  if (text.includes('PRIVATE KEY-----') && !use.includes('client-certificate')) {
    throw new FieldError('file', t`The file contains a private key, so its use must be “Client certificate”.`);
  }
  // As in the CLI, remove what editors add: final newlines, and byte order marks in concatenated PEM files.
  return text.replace(/[\r\n]+$/, '').replaceAll('\ufeff-----BEGIN ', '-----BEGIN ');
}

// Windows PowerShell writes UTF-16, with a byte order mark.
/** @param {Uint8Array} bytes */
function decodeText(bytes) {
  const encoding = { 0xff: 'utf-16le', 0xfe: 'utf-16be' }[bytes[0]] ?? 'utf-8';
  try {
    const text = new TextDecoder(encoding, { fatal: true }).decode(bytes);
    return text.includes('\0') ? undefined : text;
  } catch {
    return undefined;
  }
}

/** @param {FormValues} values @param {Policy | undefined} current */
function readPolicy(values, current) {
  if (!values.use.length) throw new FieldError('use', t`Select at least one use.`);
  // The API does not return the certificates, so an update would otherwise drop them unnoticed.
  if (current?.server_ca_count && !values.server_ca.trim() && !values.drop_ca) {
    throw new FieldError('server_ca', t`Enter the CA certificates again, or choose to remove them.`);
  }
  const headerUses = () => splitList(values.headers).map((name) => HEADER_PREFIX + name);
  return {
    for: splitList(values.servers),
    use: /** @type {string[]} */ (values.use).flatMap((use) => (use === 'header' ? headerUses() : use)),
    virtual_hosts: splitList(values.virtual_hosts),
    token_url: values.token_url,
    min_tls: values.min_tls || undefined,
    server_ca: values.server_ca.trim() ? values.server_ca : undefined,
    server_pin: splitList(values.server_pins),
    allow_weak_auth: values.allow_weak_auth,
    max_failed_logins: values.max_failed_logins ? Number(values.max_failed_logins) : undefined,
    no_lockout: values.no_lockout,
    limits: {
      users: splitList(values.users),
      methods: splitList(values.methods.toUpperCase()),
      paths: splitList(values.paths),
      read_only: values.read_only,
    },
  };
}
