// The display name, external ID and labels that customers, groups, agents and resources have.

import { el } from '../dom.js';
import { FieldError } from './forms.js';
import { t } from '../i18n.js';

// Returns each label as `KEY=VALUE`.
/** @param {Metadata['labels']} labels */
export const labelLines = (labels) => Object.entries(labels).map(([key, value]) => `${key}=${value}`).sort();

// The entries for `facts`.
/** @param {Metadata} object @returns {Fact[]} */
export const metadataFacts = ({ display_name: title, external_id: id, labels }) => [
  [t`Display name`, title],
  [t`External ID`, id],
  [t`Labels`, labelLines(labels).map((line) => el('div', {}, el('code', {}, line)))],
];

/**
 * The form fields for an object's metadata.
 * @param {Partial<Metadata>} object
 * @returns {FieldSpec[]}
 */
export const metadataFields = ({ display_name: title, external_id: id, labels = {} }) => [
  ['display_name', t`Display name`, '', { value: title, maxlength: 128 }],
  ['external_id', t`External ID`, t`The ID in your own system.`, { value: id, maxlength: 255 }],
  ['labels', t`Labels`, t`One KEY=VALUE per line.`,
    { type: 'textarea', rows: 3, value: labelLines(labels).join('\n') }],
];

// Returns the request that gives `object` the `values` of `metadataFields`.
/** @param {Partial<Metadata>} object @param {FormValues} values */
export function metadataChanges(object, values) {
  // The API keeps omitted labels, and removes those with an empty value.
  const removed = Object.keys(object.labels ?? {}).map((key) => [key, '']);
  const labels = /** @type {string} */ (values.labels).split('\n').filter((line) => line.trim()).map((line) => {
    const [, key, value] = line.match(/^\s*([^=]+?)\s*=\s*(.*?)\s*$/) ?? [];
    if (!key) throw new FieldError('labels', t`Expected KEY=VALUE, but found “${line.trim()}”.`);
    return [key, value];
  });
  return { ...values, labels: Object.fromEntries([...removed, ...labels]) };
}

/**
 * The form field for the number of agents that a group should have.
 * @param {Partial<Api.Group>} [group]
 * @returns {FieldSpec}
 */
export const expectedAgentsField = ({ expected_agents: expected } = {}) => [
  'expected_agents', t`Expected agents`,
  t`Enter 1 if the group needs no failover. With fewer agents online, it is at risk.`,
  { type: 'number', min: 0, max: 1000, value: expected || '' },
];
