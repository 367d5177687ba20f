// Locks and unlocks a customer, group, resource or caller.

import { post, remove } from '../api.js';
import { confirmDialog, formDialog } from '../ui/dialog.js';
import { actionButton, el, relativeTime } from '../dom.js';
import { callout, toast } from '../ui/layout.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

const MAX_PAGE_SIZE = 1000;

// Returns the lock on `target`, which is a full name, if there is one.
/** @param {Read} read @param {Api.LockKind} kind @param {string} target @returns {Promise<Api.Lock | undefined>} */
export async function findLock(read, kind, target, token = '') {
  const page = await read('locks', { page_size: MAX_PAGE_SIZE, page_token: token });
  const found = page.locks.find((lock) => lock.kind === kind && lock.target === target);
  if (found || !page.next_page_token) return found;
  return findLock(read, kind, target, page.next_page_token);
}

// Asks for a reason, and then locks `target`.
/** @param {Api.LockKind} kind @param {string} target @param {Action} [refresh] */
export function lock(kind, target, refresh) {
  const consequence = t`This ends its open sessions at once, and refuses new ones until you unlock it. Nothing is deleted.`;
  confirmDialog(t`Lock ${target}?`, consequence, t`Lock`, async ({ reason }) => {
    await post('locks', { kind, target, reason });
    toast(t`Locked ${target}.`);
    await refresh?.();
  }, { fields: [['reason', t`Reason`, t`Other users see this. Callers do not.`]] });
}

/** @param {Api.Lock} lock @param {Action} refresh */
export function unlock({ kind, target, reason, created_by: user }, refresh) {
  const origin = reason ? t`${user} locked it: ${reason}` : t`${user} locked it.`;
  formDialog(t`Unlock ${target}?`, [el('p', {}, origin)], t`Unlock`, async () => {
    await remove('locks', { kind, target });
    toast(t`Unlocked ${target}.`);
    await refresh();
  });
}

// The button that locks `target`, or unlocks it if it has the lock `current`.
/** @param {Api.LockKind} kind @param {string} target @param {Api.Lock | undefined} current @param {Action} refresh */
export function lockButton(kind, target, current, refresh) {
  if (!can('operator', kind === 'customer' ? 'customer' : 'group')) return false;
  if (current) return actionButton(t`Unlock`, () => unlock(current, refresh));
  return actionButton(t`Lock`, () => lock(kind, target, refresh), { kind: 'quiet danger' });
}

// Says who has created a lock, and why.
/** @param {Api.Lock | undefined} current */
export const lockNote = (current) => current && callout('warn',
  t`Locked by ${current.created_by}`, ' ', relativeTime(current.create_time), '. ', t`All sessions are refused.`, ' ',
  current.reason);
