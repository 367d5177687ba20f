// Loads what the pages of a group, an agent and a resource show about the group.

import { encodePath } from '../api.js';
import { currentRange } from '../ui/rates.js';

// Returns { group, status, topology, traffic }. `read` comes from a live view.
/** @param {Read} read @param {string} id @returns {Promise<GroupData>} */
export async function readGroup(read, id) {
  const path = encodePath('groups', id);
  const [group, status, topology, traffic] = await Promise.all([
    read(path), read(`${path}/status`), read(`${path}/topology`), read(`${path}/traffic`, { range: currentRange() }),
  ]);
  return { group, status, topology, traffic };
}
