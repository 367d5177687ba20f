// The page of one session: where it failed, why, and what to do about it.

import { encodePath, get } from '../api.js';
import { copyableText } from '../ui/dialog.js';
import { actionButton, el, formatBytes } from '../dom.js';
import { adviceText } from '../groups/problems.js';
import { callout, card, emptyState, facts, linkButton, pageHeader, richText } from '../ui/layout.js';
import { liveView } from '../live.js';
import { href } from '../router.js';
import { sessionPath } from './session-path.js';
import { canTerminate, confirmTermination, sessionDuration } from './session-table.js';
import { sessionTimeline } from './session-timeline.js';
import { isFailure, outcomeBadge } from '../tables.js';
import { t } from '../i18n.js';

const crumbs = () => [[t`Sessions`, href('sessions')]];

// `id` is a session ID or a trace ID.
/** @param {string} id */
export async function show(id) {
  const path = encodePath('sessions', id);
  const first = await get(path).catch((error) => (error.status === 404 ? undefined : Promise.reject(error)));
  if (!first) return missingPage(id);
  // The resource may have been deleted since.
  const resource = first.resource
    ? await get(encodePath('groups', first.group, 'resources', first.resource)).catch(() => undefined) : undefined;
  /** @param {Api.Session} session */
  const render = (session) => sections(session, resource?.target, () => view.refresh());
  // An ended session never changes, and stays on the screen even after the gateway has discarded its record.
  if (first.end_time) return render(first);
  /** @type {View} */
  const view = liveView((read) => read(path), render);
  view.classList.add('parts');
  view.append(...render(first).filter(Boolean));
  return view;
}

/** @param {string} id */
const missingPage = (id) => [
  pageHeader(t`Session not found`, { crumbs: crumbs() }),
  card('', emptyState('',
    t`No gateway has session ${id}. Gateways keep only the latest sessions, and only failed ones survive a restart.`,
    linkButton(t`Search sessions`, href('sessions', { view: 'history' })))),
];

/** @param {Api.Session} session @param {string | undefined} target @param {Action} refresh */
function sections(session, target, refresh) {
  const { group, resource, outcome } = session;
  const actions = [
    isFailure(outcome) &&
      linkButton(t`Similar failures`, href('sessions', { view: 'failed', group, resource, outcome })),
    canTerminate(session) &&
      actionButton(t`Terminate`, () => confirmTermination(session, refresh), { kind: 'quiet danger' }),
  ];
  return [
    pageHeader(t`Session ${session.id}`, { crumbs: crumbs(), status: outcomeBadge(outcome), actions }),
    explanation(session),
    card(t`Path`, sessionPath(session, target)),
    card(t`Timeline`, sessionTimeline(session)),
    card(t`Details`, details(session)),
  ].filter(Boolean);
}

/** @param {Api.Session} session */
function explanation({ outcome, message, advice }) {
  const fix = adviceText(advice);
  return (message || fix) && callout(isFailure(outcome) ? 'bad' : 'info',
    message && el('p', {}, el('strong', {}, richText(message))),
    fix && el('p', {}, t`Likely fix:`, ' ', richText(fix)));
}

/** @param {string | undefined} time */
const absoluteTime = (time) =>
  time && new Date(time).toLocaleString(undefined, { dateStyle: 'medium', timeStyle: 'long' });

/** @param {Api.Session} session */
const details = (session) => [
  facts([
    [t`Started`, absoluteTime(session.start_time)],
    [t`Ended`, absoluteTime(session.end_time)],
    [t`Duration`, sessionDuration(session)],
    [t`HTTP status`, session.http_status > 0 && String(session.http_status)],
    [t`Group`, session.group && el('a', { href: href('groups', session.group) }, session.group)],
    [t`Sent`, formatBytes(session.bytes_to_target)],
    [t`Received`, formatBytes(session.bytes_to_caller)],
    [t`Compression ratio`, session.compression_ratio > 0 && session.compression_ratio.toFixed(1)],
  ]),
  el('div', {}, el('small', {}, t`Trace ID`), copyableText(session.trace_id, t`trace ID`)),
];
