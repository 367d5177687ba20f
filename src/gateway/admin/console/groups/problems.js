// Shows the conditions and recent failures that the API reports. The console draws no conclusions of its own.

import { el, relativeTime, severityKind } from '../dom.js';
import { icon } from '../ui/icons.js';
import { callout, richText } from '../ui/layout.js';
import { href } from '../router.js';
import { outcomeLabel } from '../tables.js';
import { t } from '../i18n.js';

/** @param {string} text */
const capitalize = (text) => text.replace(/^./, (first) => first.toUpperCase());

// Turns the API's advice into a sentence.
/** @param {string} advice */
export const adviceText = (advice) => advice && `${capitalize(advice)}.`;

// Describes a condition, or a state. Its message is `SUMMARY` or `SUMMARY: DETAIL`.
/** @param {Pick<Api.Condition, 'severity' | 'message'> & { advice?: string }} condition @param {string} [subject] */
export function conditionProblem({ severity, message, advice = '' }, subject) {
  const [summary, ...details] = message.split(': ');
  const title = subject ? `${subject}: ${summary}` : capitalize(summary);
  return { kind: severityKind(severity), title, detail: details.join(': '), fix: adviceText(advice) };
}

// Lists the conditions of the gateway, a group, its agents and its resources.
/** @param {Api.GroupStatus} status @returns {Problem[]} */
export function statusProblems({ group_id: id, conditions, gateway_conditions: ofGateway, members, resources }) {
  /** @type {Problem[]} */
  const problems = ofGateway.map((condition) => conditionProblem(condition, t`Gateway`));
  for (const condition of conditions) {
    const links = condition.code === 'no_quorum' ? [[t`Recovery options`, href('groups', id, 'settings')]] : [];
    problems.push({ ...conditionProblem(condition), links });
  }

  for (const member of members) {
    const links = [[t`View ${member.name}`, href('agents', member.id)]];
    const shown = member.conditions.filter(({ code, severity }) => severity !== 'info' || code === 'awaiting_approval');
    problems.push(...shown.map((condition) => ({ ...conditionProblem(condition, member.name), links })));
  }

  for (const resource of resources) {
    const links = [[t`View ${resource.name}`, href('groups', id, 'resources', resource.name)]];
    // A resource repeats the conditions of its group that stop it.
    const own = resource.conditions.filter(({ code }) => !conditions.some((other) => other.code === code));
    problems.push(...own.map((condition) => ({ ...conditionProblem(condition, resource.name), links })));
    if (!resource.conditions.length && resource.severity !== 'info' && resource.problems.length) {
      problems.push({ ...conditionProblem(resource, resource.name), detail: resource.problems.join('; '), links });
    }
  }
  return problems;
}

/** @param {Api.RecentFailure} failure @returns {Problem} */
export function failureProblem({ source, group_id: group, resource, reason, message, advice, actor, ...failure }) {
  const links = [];
  if (source === 'enrollment') links.push([t`View tokens`, href('tokens', { group })]);
  if (source === 'caller') links.push([t`View callers`, href('callers', { search: actor.split('/').at(-1) })]);
  if (failure.session_id) links.push([t`View session`, href('sessions', failure.session_id)]);

  const subject = source === 'enrollment' ? t`Enrollment` : resource;
  const title = [subject, outcomeLabel(reason)].filter(Boolean).join(': ');
  const detail = source === 'caller' && actor ? `${actor}: ${message}` : message;
  return { kind: 'warn', title, detail, fix: adviceText(advice), links, count: failure.count, time: failure.last_time };
}

/** @param {Problem} problem */
function problemItem({ kind, title, detail, fix, links = [], count = 0, time }) {
  const when = [count > 1 && [t`${count} times, last`, ' '], relativeTime(time)];
  return el('li', { class: kind, 'data-key': title }, icon(kind),
    el('div', {},
      el('div', { class: 'row' }, el('strong', {}, title), time && el('small', {}, when)),
      detail && el('p', {}, richText(detail)),
      fix && el('p', { class: 'soft' }, el('strong', {}, t`Likely fix:`), ' ', richText(fix))),
    el('div', { class: 'row' }, links.map(([label, href]) => el('a', { href }, label))));
}

// A panel with one entry for each problem, or nothing if there are none.
/** @param {Problem[]} problems @param {Child} [footer] */
export const problemsCard = (problems, footer) => problems.length > 0 &&
  el('section', { 'data-key': 'problems' }, el('h2', {}, t`Needs attention`),
    el('ul', { class: 'problems' }, problems.map(problemItem)), footer);

// A panel with the failures of the last minutes, which may have ended, or nothing if there are none.
/** @param {Api.RecentFailure[]} failures */
export const failuresCard = (failures) => failures.length > 0 &&
  el('section', { 'data-key': 'failures' }, el('h2', {}, t`Recent failures`),
    el('ul', { class: 'problems' }, failures.map(failureProblem).map(problemItem)));

// A warning that a response lacks the data of some gateways, or nothing.
/** @param {Api.UnreachableGateway[]} gateways */
export const unreachableNote = (gateways) => gateways.length > 0 &&
  callout('warn',
    t`These figures omit gateways that did not respond: ${gateways.map(({ gateway }) => gateway).join(', ')}`);
