// Display names, external IDs and labels.

import { el } from './dom.js';
import { t } from './i18n.js';

// One line with whatever metadata a group, agent or resource has.
export function metadataNote({ display_name: name, external_id: id, labels }) {
  const parts = [name, id && t`External ID ${id}`, ...Object.entries(labels).map(([key, value]) => `${key}=${value}`)].filter(Boolean);
  return parts.length ? el('div', { class: 'soft' }, parts.join(' · ')) : '';
}

// The form fields that creating and editing a group share.
export function groupFields({ display_name: name = '', expected_agents: expected } = {}) {
  return [
    ['display_name', t`Display name`, '', { value: name }],
    ['expected_agents', t`Expected agents`, t`Enter 1 if the group needs no failover. A group with fewer agents online is at risk.`,
      { type: 'number', min: 0, max: 1000, value: expected || '' }],
  ];
}
