// The filters by state that the lists of customers, groups and resources share.

import { stateLabel } from '../dom.js';
import { t, translate } from '../i18n.js';

const STATES = ['down', 'degraded', 'at_risk', 'unknown', 'paused', 'locked', 'disabled', 'healthy', 'awaiting_setup'];

// A `filterBar` entry that selects one of `states` as the query parameter `name`.
/** @param {string} name @param {string[]} states @returns {FilterSpec} */
export const statusFilter = (name, states) =>
  [name, t`Status`, { options: [['', t`All`], ...states.map((state) => [state, translate(stateLabel(state))])] }];

// The `filterBar` entries for the query parameters `state` and `unhealthy`.
/** @returns {FilterSpec[]} */
export const stateFilters = () => [statusFilter('state', STATES), ['unhealthy', t`Unhealthy only`, { type: 'checkbox' }]];
