// The page that creates or edits a resource in three steps: its type, its settings, and a connection test.

import { encodePath, get, patch, post } from '../api.js';
import { actionButton, el, flatten } from '../dom.js';
import { followConditions } from '../ui/form-parts.js';
import { form } from '../ui/forms.js';
import { callout, card, emptyState, linkButton, pageHeader, richText } from '../ui/layout.js';
import { connectionTest } from './resource-actions.js';
import { RESOURCE_TYPES, resourceFields } from './resource-fields.js';
import { applyEdits, createRequest, initialValues, updateRequest } from './resource-request.js';
import { href } from '../router.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

/** @typedef {{group: Api.Group, secrets: string[], element: HTMLElement}} Wizard */

const POLL_MS = 200;
const MAX_POLLS = 10;
// The form's names for the API's nested fields, without the leading type.
/** @type {Record<string, string>} */
const FIELD_NAMES = { name: 'entry', password: 'secret', 'tls.ca': 'tls_ca', 'tls.pin': 'tls_pin' };

// Shows the page. Without a `name`, it creates a resource.
/** @param {string} groupId @param {string} [name] */
export async function show(groupId, name) {
  const path = encodePath('groups', groupId);
  const [group, resource, { secrets }] = await Promise.all([
    get(path),
    name && get(`${path}/${encodePath('resources', name)}`),
    // The names are only suggestions, and are unavailable while no agent is connected.
    get(`${path}/secrets`).catch(() => ({ secrets: [] })),
  ]);
  const label = [group.customer, group.name].filter(Boolean).join('/');
  const header = pageHeader(name ? t`Edit resource ${name}` : t`Add resource`, {
    crumbs: [[t`Groups`, href('groups')], [label, href('groups', group.id, 'resources')]],
  });
  if (!can('operator')) return [header, card('', emptyState('', t`Changing resources requires the operator role.`))];
  const element = el('div', { class: 'parts narrow' });
  const wizard = { group, secrets: secrets.map((secret) => secret.name), element };
  if (resource) showSettings(wizard, resource);
  else showTypes(wizard);
  return [header, element];
}

/** @param {Wizard} wizard @param {number} current @param {string} title @param {...Child} content */
function showStep({ element }, current, title, ...content) {
  const steps = [t`Type`, t`Settings`, t`Connection test`];
  element.replaceChildren(
    el('ol', { class: 'steps' }, steps.map((step, at) => el('li', { 'aria-current': at === current && 'step' }, step))),
    card(title, content));
  const heading = /** @type {HTMLElement} */ (element.querySelector('h2'));
  Object.assign(heading, { tabIndex: -1 }).focus({ preventScroll: true });
  scrollTo(0, 0);
}

/** @param {Wizard} wizard */
function showTypes(wizard) {
  const types = /** @type {[Api.ResourceType, typeof RESOURCE_TYPES[string]][]} */ (Object.entries(RESOURCE_TYPES));
  const choices = types.map(([type, { label, description }]) =>
    el('button', { type: 'button', class: 'quiet', onclick: () => showSettings(wizard, { type }) },
      el('strong', {}, label), el('small', {}, description)));
  showStep(wizard, 0, t`What do you want to connect to?`, el('div', { class: 'tiles' }, choices));
}

// `resource` has only a `type` until it has been created.
/** @param {Wizard} wizard @param {ResourceDraft} resource */
function showSettings(wizard, resource) {
  const { group } = wizard;
  const initial = initialValues(resource);
  /** @param {FormValues} entered */
  const save = async (entered) => {
    const values = applyEdits(initial, entered);
    const saved = await (resource.name ? update(group, resource, values) : create(group, values)).catch((error) => {
      const nested = error.field?.startsWith(`${resource.type}.`) && error.field.slice(resource.type.length + 1);
      throw nested ? Object.assign(error, { field: FIELD_NAMES[nested] ?? nested }) : error;
    });
    showTest(wizard, await afterAgentsCaughtUp(group, saved));
  };
  const buttons = resource.name
    ? linkButton(t`Cancel`, href('groups', group.id, 'resources', resource.name))
    : actionButton(t`Back`, () => showTypes(wizard));
  const fields = flatten(resourceFields(wizard, initial));
  const element = form(fields, resource.name ? t`Save and test` : t`Create and test`, save, { buttons });
  showStep(wizard, 1, RESOURCE_TYPES[resource.type].label, followConditions(element));
}

/** @param {Api.Group} group @param {FormValues} values */
const create = (group, values) => post(encodePath('groups', group.id, 'resources'), createRequest(values));

/** @param {Api.Group} group @param {ResourceDraft} resource @param {FormValues} values */
async function update(group, resource, values) {
  const path = encodePath('groups', group.id, 'resources', /** @type {string} */ (resource.name));
  // Only a change to this resource is a conflict, not one elsewhere in the group's config.
  const current = await get(path);
  if (current.revision !== resource.revision) {
    throw new Error(t`Someone else changed this resource while you were editing it. Reload the page and try again.`);
  }
  return patch(path, { ...updateRequest(values, resource), expected_revision: current.config_revision });
}

// An agent that has not applied the change yet would test the old settings.
/** @param {Api.Group} group @param {Api.Resource} saved */
async function afterAgentsCaughtUp(group, saved) {
  let resource = saved;
  for (let polls = 0; resource.pending_agents > 0 && polls < MAX_POLLS; polls += 1) {
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    resource = await get(encodePath('groups', group.id, 'resources', saved.name)).catch(() => saved);
  }
  return resource;
}

/** @param {Wizard} wizard @param {Api.Resource} resource */
function showTest(wizard, resource) {
  const { group } = wizard;
  const edit = async () => showSettings(wizard, await get(encodePath('groups', group.id, 'resources', resource.name)));
  showStep(wizard, 2, t`Saved resource ${resource.name}`,
    resource.warnings.map((warning) => callout('warn', richText(warning))),
    connectionTest(group, resource),
    el('div', { class: 'row end' },
      actionButton(t`Edit settings`, edit),
      actionButton(t`Connect`, async () => (await import('./connect.js')).connect(group, resource)),
      linkButton(t`Done`, href('groups', group.id, 'resources'), 'primary')));
}
