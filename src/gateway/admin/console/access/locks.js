// The page that lists locks.

import { actionButton, el, relativeTime, sentenceCase, table } from '../dom.js';
import { card, emptyState, pageHeader } from '../ui/layout.js';
import { unlock } from './lock-actions.js';
import { pagedList } from '../ui/paged-list.js';
import { href } from '../router.js';
import { can } from '../user.js';
import { t, translate } from '../i18n.js';

// Shows the page.
export function show() {
  /** @type {PagedList} */
  const list = pagedList('locks', () => ({}), ({ locks }) => table(t`Locks`, [
    [t`Target`, (lock) => el('a', { href: pageOf(lock) }, lock.target)],
    [t`Kind`, ({ kind }) => translate(sentenceCase(kind))],
    [t`Reason`, ({ reason }) => reason, 'wide'],
    [t`Locked`, (lock) => [relativeTime(lock.create_time), el('div', { class: 'soft' }, t`by ${lock.created_by}`)]],
    can('operator') && [t`Actions`, (lock) =>
      actionButton(t`Unlock`, () => unlock(lock, list.refresh), { subject: lock.target }), 'actions'],
  ], locks, emptyState(t`Nothing is locked`, t`To lock a customer, group, resource or caller, open it and select “Lock”.`)));
  return [
    pageHeader(t`Locks`, { description: t`A lock ends its target’s sessions, and refuses new ones until it is removed.` }),
    card('', list),
  ];
}

/** @param {Api.Lock} lock */
function pageOf({ kind, target }) {
  const slash = target.lastIndexOf('/');
  const name = target.slice(slash + 1);
  if (kind === 'resource') return href('groups', target.slice(0, slash), 'resources', name);
  if (kind === 'caller') return href('callers', { search: name });
  return href(kind === 'group' ? 'groups' : 'customers', target);
}
