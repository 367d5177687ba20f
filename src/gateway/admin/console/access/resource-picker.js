// A form field that selects the resources a caller can access.

import { get } from '../api.js';
import { el, flatten } from '../dom.js';
import { field } from '../ui/forms.js';
import { qualifiedName } from './scopes.js';
import { t } from '../i18n.js';

/** @typedef {{name: string, grant: string, customer?: string, note: string}} Choice */

const MAX_SHOWN = 100;

// Returns a fieldset in which the entries of `allow`, each `GROUP/RESOURCE` or `GROUP/*`, are selected. Its `value()`
// returns the selection for the API, and `limitTo(customer)` offers only one customer's resources.
/** @param {string[]} allow */
export async function resourcePicker(allow) {
  const choices = await listChoices();
  // A resource can be missing because it was deleted or its group is offline. Editing must not drop it unnoticed.
  const missing = allow.filter((name) => !choices.some((choice) => choice.name === name));
  choices.unshift(...missing.map((name) => ({ name, grant: name, note: t`Not currently listed` })));
  const selected = new Set(
    allow.map((name) => /** @type {Choice} */ (choices.find((choice) => choice.name === name))));
  choices.sort((a, b) => Number(selected.has(b)) - Number(selected.has(a)));
  let offered = choices;

  const summary = el('small', { role: 'status' });
  const summarize = () => summary.replaceChildren(t`Selected: ${selected.size}`);
  /** @param {Choice} choice */
  const checkbox = (choice) => field(undefined, choice.name, choice.note, {
    type: 'checkbox',
    checked: selected.has(choice),
    onchange: ({ target }) => {
      selected[target.checked ? 'add' : 'delete'](choice);
      summarize();
    },
  });
  const list = el('div', { class: 'picker' });
  const render = () => {
    const matches = offered.filter(({ name }) => name.includes(search.value.trim().toLowerCase()));
    const hidden = matches.length - MAX_SHOWN;
    list.replaceChildren(...flatten(matches.slice(0, MAX_SHOWN).map(checkbox),
      hidden > 0 && el('p', { class: 'soft' }, t`${hidden} more. Type to narrow the list.`),
      !matches.length && el('p', { class: 'soft' }, offered.length ? t`No matches.` : t`Create a group first.`)));
    summarize();
  };
  const search = el('input', {
    type: 'search',
    'aria-label': t`Filter resources`,
    placeholder: t`Filter resources`,
    oninput: render,
    // Enter would submit the form.
    onkeydown: (event) => event.key !== 'Enter',
  });
  render();
  const fieldset = el('fieldset', {}, el('legend', {}, t`Allowed resources`), el('div', {}, search, list, summary));
  return Object.assign(fieldset, {
    value: () => [...selected].map(({ grant }) => grant),
    /** @param {string} customer */
    limitTo: (customer) => {
      offered = choices.filter((choice) => !customer || (choice.customer ?? customer) === customer);
      selected.forEach((choice) => offered.includes(choice) || selected.delete(choice));
      render();
    },
  });
}

/** @returns {Promise<Choice[]>} */
async function listChoices() {
  const [{ groups }, { resources }] = await Promise.all([get('groups'), get('resources')]);
  const byGroup = Map.groupBy(resources, (resource) => resource.group);
  const nameCounts = Map.groupBy(groups, (group) => group.name);
  return groups.flatMap(({ id, customer, name }) => {
    const group = qualifiedName(customer, name);
    // The name of a group without a customer is ambiguous if a customer's group has it too.
    const reference = !customer && /** @type {Api.Group[]} */ (nameCounts.get(name)).length > 1 ? id : group;
    /** @param {string} resource @param {string} note */
    const choice = (resource, note) =>
      ({ name: `${group}/${resource}`, grant: `${reference}/${resource}`, customer, note });
    return [
      ...(byGroup.get(group) ?? []).map((view) => choice(view.name, view.display_name || view.description)),
      choice('*', t`All current and future resources of the group`),
    ];
  });
}
