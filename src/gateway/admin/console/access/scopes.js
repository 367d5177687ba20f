// Customers and groups as the options of a select.

import { get } from '../api.js';
import { can } from '../user.js';

// Returns `GROUP` or `CUSTOMER/GROUP`.
/** @param {string | undefined} customer @param {string} group */
export const qualifiedName = (customer, group) => (customer ? `${customer}/${group}` : group);

// Returns [ID, qualified name] for each group in the user's scope.
export async function groupOptions() {
  const { groups } = await get('groups');
  return groups.map(({ id, customer, name }) => [id, qualifiedName(customer, name)]);
}

// Returns the names of the customers that the user can choose from. Only global scope offers a choice.
export async function customerOptions() {
  return can('viewer', 'global') ? (await get('customers')).customers.map(({ name }) => name) : [];
}
