// The public site keys that the user has confirmed in this browser. As in the CLI, a key is trusted only for the group
// name and ID that it was confirmed for.

/** @typedef {{name: string, id: string, publicKey: string}} Pin */

const STORAGE_KEY = 'warren-site-keys';

/** @param {Api.Group} group */
const nameOf = (group) => `${group.customer}/${group.name}`;
/** @param {Api.Group} group @param {Pin[]} pins */
const pinsOf = (group, pins) => pins.filter((pin) => pin.name === nameOf(group) || pin.id === group.id);

// Returns 'confirmed', 'unconfirmed', or 'changed' if another key or ID was confirmed for this group.
/** @param {Api.Group} group @param {string} publicKey */
export function pinStatus(group, publicKey) {
  const pins = pinsOf(group, loadPins());
  if (!pins.length) return 'unconfirmed';
  /** @param {Pin} pin */
  const matches = (pin) => pin.name === nameOf(group) && pin.id === group.id && pin.publicKey === publicKey;
  return pins.every(matches) ? 'confirmed' : 'changed';
}

// Records that `publicKey` belongs to the group's site, in place of any earlier key.
/** @param {Api.Group} group @param {string} publicKey */
export function pinKey(group, publicKey) {
  const pins = loadPins();
  const replaced = pinsOf(group, pins);
  const updated = [...pins.filter((pin) => !replaced.includes(pin)), { name: nameOf(group), id: group.id, publicKey }];
  try {
    localStorage.setItem(STORAGE_KEY, JSON.stringify(updated));
  } catch {
    // Without storage, the user confirms the key each time.
  }
}

/** @returns {Pin[]} */
function loadPins() {
  try {
    return JSON.parse(localStorage.getItem(STORAGE_KEY) ?? 'null') ?? [];
  } catch {
    return [];
  }
}
