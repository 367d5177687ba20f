// The timeline of a session: each attempt to open it, and why its agent was chosen.

import { el, formatMillis, table } from '../dom.js';
import { agentLink } from './session-path.js';
import { codeLabel, isFailure, outcomeBadge, outcomeKind } from '../tables.js';
import { t, translate } from '../i18n.js';

// Why an agent was selected, by routing rule.
const RULES = {
  p2c: 'It had the better score of two randomly picked agents.',
  round_robin: 'It was next in the round robin.',
  least_sessions: 'It had the fewest open sessions.',
  sticky: 'Session affinity assigns this caller to it.',
  active_standby: 'It was the active agent.',
  only_candidate: 'It was the only eligible agent.',
  same_connection: 'It already served this client connection.',
  panic: 'No agent was healthy, so it was tried as a last resort.',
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
  not_joined: 'has not joined the group',
};

const CLOCK = new Intl.DateTimeFormat(undefined, {
  hour: '2-digit', minute: '2-digit', second: '2-digit', fractionalSecondDigits: 3, hourCycle: 'h23',
});

// Shows the events of a session in order.
/** @param {Api.Session} session */
export function sessionTimeline(session) {
  const start = Date.parse(/** @type {string} */ (session.start_time));
  const { outcome, end_time: end } = session;
  const wasOpen = outcome === 'closed' || session.attempts.some(({ result }) => result === 'ok');
  /** @param {Api.Attempt} attempt @param {number} index */
  const attemptEvent = (attempt, index) => event(outcomeKind(attempt.result),
    start + parseFloat(/** @type {string} */ (attempt.start_offset)) * 1000, attemptContent(attempt, index));
  const ending = wasOpen || !isFailure(outcome) ? t`Session ended` : t`Session failed to open`;
  return el('ol', { class: 'session-timeline', 'aria-label': t`Timeline` },
    event('neutral', start, el('strong', {}, t`Caller connected`)),
    session.attempts.map(attemptEvent),
    end && event(outcomeKind(outcome), Date.parse(end), el('strong', {}, ending)));
}

/** @param {string} kind @param {number} ms @param {Child} content */
const event = (kind, ms, content) => el('li', { class: kind },
  el('time', { datetime: new Date(ms).toISOString(), class: 'soft' }, CLOCK.format(ms)), el('div', {}, content));

/** @param {Api.Attempt} attempt @param {number} index */
function attemptContent(attempt, index) {
  const caption = t`Agents considered for attempt ${index + 1}`;
  return [
    el('div', { class: 'row' }, el('strong', {}, t`Attempt ${index + 1}`), agentLink(attempt),
      outcomeBadge(attempt.result), el('span', { class: 'soft' }, formatMillis(attempt.duration))),
    el('p', {}, t`Why this agent: ${translate(codeLabel(RULES, attempt.rule))}`),
    el('details', {}, el('summary', {}, t`Agents considered (${attempt.candidates.length})`),
      table(caption, [
        [t`Agent`, agentLink],
        [t`Decision`, (candidate) => decision(attempt, candidate)],
        [t`Score (lower is better)`, ({ score }) => score.toFixed(3), 'number'],
        [t`Open sessions`, ({ sessions }) => sessions, 'number'],
      ], attempt.candidates, t`No agents were available.`)),
  ];
}

/** @param {Api.Attempt} attempt @param {Api.Candidate} candidate */
function decision(attempt, { agent_id: id, exclusion_reason: reason }) {
  if (id === attempt.agent_id) return el('strong', {}, t`Selected`);
  return reason ? t`Skipped: ${translate(codeLabel(EXCLUSIONS, reason))}` : t`Eligible`;
}
