// The table of sessions, and the action that terminates one.

import { encodePath, remove } from '../api.js';
import { confirmDialog } from '../ui/dialog.js';
import { actionButton, el, formatBytes, relativeTime, table } from '../dom.js';
import { richText, toast } from '../ui/layout.js';
import { href } from '../router.js';
import { agentLink, resourceLink } from './session-path.js';
import { outcomeBadge } from '../tables.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

// Returns how long a session lasted, or has lasted so far.
/** @param {Api.Session} session */
export function sessionDuration({ start_time: start, end_time: end }) {
  const ms = Math.max(0, (end ? Date.parse(end) : Date.now()) - Date.parse(/** @type {string} */ (start)));
  const seconds = Math.floor(ms / 1000);
  if (ms < 1000) return t`${ms} ms`;
  if (seconds < 60) return t`${seconds} s`;
  if (seconds < 3600) return t`${Math.floor(seconds / 60)} min ${seconds % 60} s`;
  return t`${Math.floor(seconds / 3600)} h ${Math.floor(seconds / 60) % 60} min`;
}

// Returns whether the session is open and the user may terminate it.
/** @param {Api.Session} session */
export const canTerminate = (session) => !session.end_time && can('operator');

// Asks before terminating a session, and then calls `refresh`.
/** @param {Api.Session} session @param {Action} refresh */
export function confirmTermination(session, refresh) {
  const caller = session.caller_name || session.caller_address;
  const consequence = t`The connection from ${caller} to ${session.resource} is reset. The caller can connect again.`;
  confirmDialog(t`Terminate session ${session.id}?`, consequence, t`Terminate`, async () => {
    await remove(encodePath('sessions', session.trace_id));
    toast(t`Terminated session ${session.id}.`);
    refresh();
  });
}

// Shows `sessions` without the columns that the `fixed` filters make redundant. Each distinct message appears once.
/**
 * @param {Api.Session[]} sessions
 * @param {{fixed: PageQuery, isActive: boolean, empty: Child, refresh: Action}} options
 */
export function sessionTable(sessions, { fixed, isActive, empty, refresh }) {
  /** @param {Child} content */
  const soft = (content) => content && el('div', { class: 'soft' }, content);
  /** @param {Api.Session} session */
  const isFirstWithMessage = (session) => sessions.find(({ message }) => message === session.message) === session;
  /** @param {Api.Session} session */
  const messageOnce = (session) => session.message && isFirstWithMessage(session) && soft(richText(session.message));
  /** @param {Api.Session} session */
  const terminate = (session) => canTerminate(session) &&
    actionButton(t`Terminate`, () => confirmTermination(session, refresh), {
      kind: 'quiet danger', subject: t`session ${session.id}`,
    });
  return table(t`Sessions`, [
    // Links use the trace ID, because session IDs are reused after a gateway restart.
    [t`Session`, (session) => el('a', { href: href('sessions', session.trace_id), class: 'nowrap' }, session.id)],
    !isActive && [t`Outcome`, (session) => [outcomeBadge(session.outcome), messageOnce(session)]],
    !fixed.resource && [t`Resource`, (session) => [resourceLink(session), !fixed.group && soft(session.group)]],
    [t`Caller`, ({ caller_name: name, caller_address: address }) => [name || address, name && soft(address)]],
    !fixed.agent && [t`Agent`, (session) => el('span', { class: 'nowrap' }, agentLink(session))],
    [t`Started`, (session) => relativeTime(session.start_time)],
    [t`Duration`, sessionDuration, 'number'],
    [t`Sent`, (session) => formatBytes(session.bytes_to_target), 'number'],
    [t`Received`, (session) => formatBytes(session.bytes_to_caller), 'number'],
    isActive && can('operator') && [t`Actions`, terminate, 'actions'],
  ], sessions, empty);
}
