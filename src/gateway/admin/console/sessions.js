// The session list, and the page that shows how one session was routed.

import { encodePath, remove } from './api.js';
import { actionButton, relativeTime, formatBytes, el, formatMillis, pager, setTitle, table } from './dom.js';
import { liveView } from './live.js';
import { codeLabel, outcomeBadge, outcomeLabel, sessionRows } from './tables.js';
import { t, translate } from './i18n.js';

const PAGE_SIZE = 50;

// Why an agent was selected, by routing rule.
const RULES = {
  p2c: 'better of two random agents',
  round_robin: 'round robin',
  least_sessions: 'fewest sessions',
  sticky: 'session affinity',
  active_standby: 'active agent',
  only_candidate: 'only eligible agent',
  panic: 'last resort because no agent was healthy',
};

// Why an agent was skipped, by reason code.
const EXCLUSIONS = {
  no_tunnel: 'not connected',
  suspect: 'not responding',
  stale_config: 'configuration out of date',
  down: 'health check failing',
  ejected: 'ejected after repeated failures',
  unreachable: 'cannot reach the target',
  flapping: 'unstable connection',
  overloaded: 'low on memory or file descriptors',
  standby: 'standby',
  not_joined: 'has not joined the group',
  already_tried: 'already tried',
};

export function show(id) {
  return id ? detailPage(id) : listPage();
}

function listPage() {
  const failed = el('input', { type: 'checkbox', id: 'failed' });
  const pages = pager(() => sessions.refresh());
  const load = (read) => read('sessions', { include_closed: true, page_size: PAGE_SIZE, failed: failed.checked, omit_attempts: true, page_token: pages.token() });
  const sessions = liveView(load, (page) => [...listContent(page), pages.buttons(page.next_page_token)].filter(Boolean));
  sessions.className = 'parts';
  failed.addEventListener('change', pages.first);
  return [
    el('div', { class: 'row' }, el('h1', {}, t`Sessions`), el('label', { class: 'row' }, failed, t`Failed only`)),
    el('section', {}, sessions),
  ];
}

function listContent({ sessions, total_open: open, unreachable }) {
  const warnings = unreachable.map(({ gateway, message: reason }) => el('p', { class: 'badge warn' }, t`Sessions from gateway ${gateway} are unavailable: ${reason}`));
  return [el('p', { class: 'soft' }, open === 1 ? t`1 open session` : t`${open} open sessions`), ...warnings, sessionTable(sessions)];
}

// Links use the trace ID, because session IDs are reused after a gateway restart.
export const sessionTable = (sessions) => sessionRows(sessions, (session) => el('a', { href: `#/sessions/${encodePath(session.trace_id)}` }, session.id));

function detailPage(id) {
  const load = (read) => read(encodePath('sessions', id));
  const title = el('h1', {}, t`Session`);
  const record = liveView(load, (session) => {
    title.textContent = t`Session ${session.id}`;
    setTitle(title.textContent);
    return detailSections(id, session);
  });
  record.className = 'parts';
  return [title, record];
}

function detailSections(id, session) {
  const [caller, resource] = [session.caller_name || session.caller_address, `${session.group}/${session.resource}`];
  return [
    el('section', {}, el('div', { class: 'row' }, outcomeBadge(session.outcome), el('span', {}, session.message), relativeTime(session.start_time),
      session.end_time ? '' : actionButton(t`Terminate session`, () => remove(encodePath('sessions', id)))),
    el('p', {}, session.agent_name ? t`From ${caller} to ${resource} via ${session.agent_name}.` : t`From ${caller} to ${resource}.`,
      ' ', t`${formatBytes(session.bytes_to_target)} sent, ${formatBytes(session.bytes_to_caller)} received.`)),
    ...session.attempts.map((attempt, index) => attemptSection(attempt, index)),
  ];
}

function routingDecision({ agent_id: selected, rule }, candidate) {
  if (candidate.agent_id === selected) return t`Selected: ${translate(codeLabel(RULES, rule))}`;
  return candidate.exclusion_reason ? t`Skipped: ${translate(codeLabel(EXCLUSIONS, candidate.exclusion_reason))}` : t`Eligible`;
}

function attemptSection(attempt, index) {
  const name = (candidate) => el(candidate.agent_id === attempt.agent_id ? 'strong' : 'span', {}, candidate.agent_name || candidate.agent_id);
  return el('section', {},
    el('h2', {}, t`Attempt ${index + 1}: ${translate(outcomeLabel(attempt.result))} (${formatMillis(attempt.duration)})`),
    table(t`Attempt ${index + 1}`, [
      [t`Agent`, (candidate) => name(candidate)],
      [t`Score (lower is better)`, (candidate) => candidate.score.toFixed(3), 'number'],
      [t`Sessions`, (candidate) => candidate.sessions, 'number'],
      [t`Routing decision`, (candidate) => routingDecision(attempt, candidate)],
    ], attempt.candidates, t`No agents were available.`));
}
