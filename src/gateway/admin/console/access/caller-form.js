// The dialogs that create and change a caller.

import { encodePath, patch, post, remove } from '../api.js';
import { byName, days, durationOptions, shownOnce } from './credentials.js';
import { confirmDialog, copyableText, formDialog } from '../ui/dialog.js';
import { el } from '../dom.js';
import { field } from '../ui/forms.js';
import { resourcePicker } from './resource-picker.js';
import { customerOptions } from './scopes.js';
import { t } from '../i18n.js';

// Opens the dialog that creates a caller, with the resources in `allow` selected. `onDone` receives the response.
/** @param {{allow?: string[]}} [options] @param {(response: Api.CallerToken) => unknown} [onDone] */
export async function createCaller({ allow = [] } = {}, onDone = (_response) => {}) {
  const [picker, customers] = await Promise.all([resourcePicker(allow), customerOptions()]);
  const networks = field('networks', t`Source networks`,
    t`IP addresses or CIDR ranges that may connect, separated by commas. Leave blank to allow any.`);
  networks.hidden = true;
  formDialog(t`Create caller`, [
    ['name', t`Name`, t`The application or person that connects, such as etl.`, { required: true }],
    customers.length > 0 && ['customer', t`Customer`, t`That customer’s users can then manage the caller.`, {
      options: [['', t`None`], ...customers],
      onchange: ({ target }) => picker.limitTo(target.value),
    }],
    picker,
    ['ttl', t`Expires`, '', { options: lifetimes(), value: days(30) }],
    ['dedicated_port', t`Dedicated ports`, t`Its own port for each resource, for clients that cannot send a token.`, {
      type: 'checkbox',
      onchange: ({ target }) => networks.toggleAttribute('hidden', !target.checked),
    }],
    networks,
  ], t`Create`, async (values) => {
    const response = await post('callers', {
      name: values.name.trim(),
      customer: values.customer || undefined,
      allow: selection(picker),
      ttl: values.ttl,
      dedicated_port: values.dedicated_port,
      // The API rejects an empty list.
      allowed_networks: (values.dedicated_port && values.networks.match(/[^\s,]+/g)) || undefined,
    });
    onDone(response);
    return newToken(response);
  });
}

// Opens the dialog that changes which resources a caller can access.
/** @param {Api.Caller} caller @param {Action} onDone */
export async function editCaller(caller, onDone) {
  const picker = await resourcePicker(caller.allow);
  const note = el('p', {}, t`The token stays the same. Removing a resource terminates the caller’s sessions.`);
  formDialog(t`Edit caller ${caller.name}`, [note, picker], t`Save`, async () => {
    const allow = selection(picker);
    await requestFor(caller, (path) => patch(path, { allow }));
    await onDone();
  });
}

// Asks, and then replaces a caller's token.
/** @param {Api.Caller} caller @param {Action} onDone */
export function rotateCaller(caller, onDone) {
  const consequence = [
    el('p', {}, t`The current token stops working immediately, and its open sessions are terminated.`),
    caller.dedicated_port && el('p', {}, t`The dedicated ports change too.`),
  ];
  /** @type {FieldSpec} */
  const lifetime = ['ttl', t`New token expires`, '', { options: [['', t`Same lifetime as before`], ...lifetimes()] }];
  confirmDialog(t`Rotate the token of ${caller.name}?`, consequence, t`Rotate`, async ({ ttl }) => {
    const response = await requestFor(caller, (path) => post(`${path}/rotate`, { ttl: ttl || undefined }));
    onDone();
    return newToken(response);
  }, { fields: [lifetime] });
}

// Asks, and then deletes a caller.
/** @param {Api.Caller} caller @param {Action} onDone */
export function deleteCaller(caller, onDone) {
  const consequence = t`Its token stops working, and its open sessions are terminated.`;
  confirmDialog(t`Delete caller ${caller.name}?`, consequence, t`Delete`, async () => {
    await requestFor(caller, remove);
    await onDone();
  });
}

const lifetimes = () => [...durationOptions(), ['0s', t`Never, or as late as the gateway allows`]];

/** @template T @param {Api.Caller} caller @param {(path: `callers/${string}`) => Promise<T>} request */
const requestFor = (caller, request) => byName(caller, (reference) => request(encodePath('callers', reference)));

/** @param {{value: () => string[]}} picker */
function selection(picker) {
  if (!picker.value().length) throw new Error(t`Select at least one resource.`);
  return picker.value();
}

/** @param {Api.CallerToken} response */
function newToken({ caller, token, endpoints }) {
  /** @param {Api.Endpoint} endpoint */
  const needsNoToken = ({ auth }) => ['none', 'source_network'].includes(auth);
  return [
    shownOnce(t`Copy the token for ${caller.name} now.`, token),
    endpoints.map((endpoint) => el('div', {},
      el('h3', {}, endpoint.resource),
      endpoint.url ? copyableText(endpoint.url, t`the URL of ${endpoint.resource}`)
        : el('small', {}, t`Connect through the gateway’s main port, with HTTP CONNECT and the token.`),
      endpoint.url && needsNoToken(endpoint)
        && el('small', {}, t`This port needs no token, so deleting the caller does not block it.`))),
  ];
}
