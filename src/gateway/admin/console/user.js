// The signed-in user and what that user may do. The gateway enforces permissions; the console only hides actions.

import { get } from './api.js';

const ROLES = ['viewer', 'operator', 'admin'];
const SCOPES = ['group', 'customer', 'global'];

/** @type {Api.Whoami | undefined} */
let identity;

// Fetches the signed-in user, once per sign-in.
export async function loadUser() {
  identity ??= await get('whoami');
}

// Call this when the user signs out or another user signs in.
export function forgetUser() {
  identity = undefined;
}

// Returns the response of `/v1/whoami`.
export const whoami = () => /** @type {Api.Whoami} */ (identity);

// Returns whether the user has at least `role` and at least `scope`, as in can('admin', 'global').
/** @param {Api.UserRole} role @param {'group' | 'customer' | 'global'} [scope] */
export function can(role, scope = 'group') {
  if (!identity) return false;
  const { user } = identity;
  const ownScope = (user.group && 'group') || (user.customer && 'customer') || 'global';
  return ROLES.indexOf(user.role) >= ROLES.indexOf(role) && SCOPES.indexOf(ownScope) >= SCOPES.indexOf(scope);
}
