// Turns a group's status and recent failures into a list of distinct problems, causes first.
//
// A problem is { kind, title, detail, fix, links, resources, count, time }. `kind` is a color, `links` are
// [label, href], and `resources` names the resources that the problem affects.

import { severityKind } from '../dom.js';
import { likelyFix, REJECTED_LOGIN } from './fixes.js';
import { href } from '../router.js';
import { outcomeLabel } from '../tables.js';
import { t } from '../i18n.js';

/** @typedef {Omit<Api.Condition, 'code'> & Partial<Api.Condition>} Symptom */

// These repeat what the problems of the agents and resources say.
const SUMMARY_CONDITIONS = ['no_agents', 'no_agents_serving', 'targets_unreachable'];
// Sessions fail in these ways because an agent is offline.
const AGENT_FAILURES = ['tunnel_lost', 'no_agent_available', 'agent_timeout', 'peer_restarted', 'port_closed'];
// A failure that has not recurred for this long is only history.
const ONGOING_MS = 120_000;
const MAX_NAMES = 3;

/** @param {string} text */
const capitalize = (text) => text.replace(/^./, (first) => first.toUpperCase());
/** @param {string} text */
const advice = (text) => `${capitalize(text)}.`;
/** @param {Api.GroupMember} member */
const agentLink = ({ id, name }) => [t`View ${name}`, href('agents', id)];
/** @param {string} groupId @param {string} name */
const resourceLink = (groupId, name) => [t`View ${name}`, href('groups', groupId, 'resources', name)];

/** @param {string[]} names */
function listNames(names) {
  const shown = names.slice(0, MAX_NAMES).join(', ');
  return names.length > MAX_NAMES ? t`${shown} and ${names.length - MAX_NAMES} more` : shown;
}

// Returns the items in lists that have the same key.
/** @template T @param {T[]} items @param {(item: T) => unknown} keyOf @returns {T[][]} */
function groupBy(items, keyOf) {
  /** @type {Map<unknown, T[]>} */
  const groups = new Map();
  for (const item of items) groups.set(keyOf(item), [...groups.get(keyOf(item)) ?? [], item]);
  return [...groups.values()];
}

// Returns the console's own summary of a condition, if it has one.
/** @param {string} code @param {string} detail */
function specificSummary(code, detail) {
  if (code === 'login_failed' && REJECTED_LOGIN.test(detail)) return t`user name or password rejected`;
  return code === 'no_tunnel' ? t`offline` : undefined;
}

// The message of a condition is `SUMMARY` or `SUMMARY: DETAIL`.
/** @param {Symptom} condition @param {string} [subject] */
export function conditionProblem({ code = '', severity, message, advice: fix }, subject) {
  const [general, ...rest] = message.split(': ');
  const detail = rest.join(': ');
  const summary = specificSummary(code, detail) ?? general;
  const title = subject ? `${subject}: ${summary}` : capitalize(summary);
  const hasExited = code === 'no_tunnel' && detail.startsWith('process exited');
  const restart = t`Restart the agent, and check its log on the host for why it exited.`;
  return { kind: severityKind(severity), title, detail, fix: hasExited ? restart : advice(fix) };
}

/** @param {Api.GroupMember[]} members */
function quorumFix(members) {
  return members.filter(({ role }) => ['leader', 'voter'].includes(role)).length === 2
    ? t`Start the missing agent. A group of two also recovers by itself within 20 seconds.`
    : t`Start the missing agents. If they are gone for good, recover the group.`;
}

/** @param {Api.GroupStatus} status */
function groupProblems({ group_id: id, conditions, gateway_conditions: ofGateway, members }) {
  /** @param {Api.Condition} condition */
  const isExplained = ({ code }) => SUMMARY_CONDITIONS.includes(code) ||
    (code === 'fewer_agents_than_expected' && members.some(({ status }) => status === 'no_response'));
  return [
    ...ofGateway.map((condition) => conditionProblem(condition, t`Gateway`)),
    ...conditions.filter((condition) => !isExplained(condition)).map((condition) => ({
      ...conditionProblem(condition),
      ...(condition.code === 'no_quorum' &&
        { fix: quorumFix(members), links: [[t`Recovery options`, href('groups', id, 'settings')]] }),
    })),
  ];
}

/** @param {Api.GroupStatus} status */
function agentProblems({ members }) {
  const found = members.flatMap((member) => member.conditions
    .filter(({ code, severity }) => (severity !== 'info' || code === 'awaiting_approval') &&
      !SUMMARY_CONDITIONS.includes(code))
    .map((condition) => ({ member, condition })));
  return groupBy(found, ({ condition }) => condition.code).map((same) => {
    const agents = same.map(({ member }) => member);
    const names = listNames(agents.map(({ name }) => name));
    const { condition } = same[0];
    const details = same.slice(0, MAX_NAMES).map((one) => [one.member.name, conditionProblem(one.condition).detail]);
    const problem = { ...conditionProblem(condition, names), links: agents.slice(0, MAX_NAMES).map(agentLink) };
    if (details.some(([, detail]) => detail !== problem.detail)) {
      problem.detail = details.filter(([, detail]) => detail).map((pair) => pair.join(': ')).join('; ');
    }
    if (condition.code !== 'no_tunnel') return problem;
    const title = agents.length > 1 ? t`Agents ${names} are offline` : t`Agent ${names} is offline`;
    const fix = same.every((one) => conditionProblem(one.condition).fix === problem.fix) ? problem.fix
      : t`Restart the agents whose process exited. Check that the others are running and can connect to the gateway.`;
    return { ...problem, title, fix, time: agents[0].since_time };
  });
}

// Returns the distinct errors of one resource: its conditions, or else the health checks that fail on some agents.
/** @param {Api.GroupStatus} status @param {Api.Resource} resource @returns {Symptom[]} */
function resourceErrors({ members, reason, conditions: ofGroup }, resource) {
  if (resource.conditions.length) {
    return resource.conditions.filter(({ code }) => !ofGroup.some((other) => other.code === code));
  }
  // The checks of a paused site fail on purpose.
  if (resource.state === 'paused') return [];
  const checks = members.filter(({ status }) => status !== 'no_response').flatMap((member) => member.problems
    .filter((problem) => problem.resource === resource.name)
    .map(({ health }) => ({ member, error: /** @type {Api.Health} */ (health).message })));
  if (!checks.length && resource.severity !== 'info' && resource.reason !== reason) {
    return [{ severity: resource.severity, message: resource.message, advice: t`check the resource’s recent sessions` }];
  }
  return groupBy(checks, ({ error }) => error).map((same) => ({
    severity: 'warning',
    message: `${t`health checks fail on ${listNames(same.map(({ member }) => member.name))}`}: ${same[0].error}`,
    advice: t`check the target, and these agents’ network, egress policy and secrets`,
  }));
}

/** @param {Api.GroupStatus} status */
function resourceProblems(status) {
  const found = status.resources.flatMap((resource) =>
    resourceErrors(status, resource).map((condition) => ({ name: resource.name, condition })));
  return groupBy(found, ({ condition }) => condition.message).map((same) => {
    const resources = same.map(({ name }) => name);
    const problem = conditionProblem(same[0].condition, listNames(resources));
    const links = resources.slice(0, MAX_NAMES).map((name) => resourceLink(status.group_id, name));
    return { ...problem, fix: likelyFix('', problem.detail) || problem.fix, resources, links };
  });
}

// Whether a recent failure still needs attention. An agent with a rejected token may have stopped trying.
/** @param {Api.RecentFailure} failure */
export const isOngoing = ({ source, last_time: time }) =>
  source === 'enrollment' || Date.now() - Date.parse(/** @type {string} */ (time)) < ONGOING_MS;

// Describes one of the API's recent failures.
/** @param {Api.RecentFailure} failure @returns {Problem} */
export function failureProblem({ source, group_id: group, resource, reason, message, actor, count, ...failure }) {
  const common = { kind: 'warn', count, time: failure.last_time, resources: [resource], detail: message };
  if (source === 'enrollment') {
    return {
      ...common,
      title: reason.includes('expired')
        ? t`An agent cannot enroll, because its registration token has expired`
        : t`An agent cannot enroll with its registration token`,
      fix: t`Select “Add agent” to get a new install command, and run it on the agent’s host.`,
      links: [[t`View tokens`, href('tokens', { group })]],
    };
  }
  const isExpired = reason === 'token_expired' && actor;
  const summary = isExpired ? t`The token of caller ${actor} has expired` : outcomeLabel(reason);
  const links = [
    source === 'caller' && [t`View callers`, href('callers', { search: actor.split('/').at(-1) })],
    failure.session_id && [t`View session`, href('sessions', failure.session_id)],
  ].filter(Boolean);
  const title = resource && !isExpired ? `${resource}: ${summary}` : summary;
  return { ...common, title, detail: isExpired ? '' : message, fix: likelyFix(reason, message), links };
}

// Returns the problems of a group. A failure is left out if one of the other problems is its cause.
/** @param {Api.GroupStatus} status @param {Api.RecentFailure[]} failures @returns {Problem[]} */
export function diagnose(status, failures) {
  /** @type {Problem[]} */
  const causes = [...groupProblems(status), ...agentProblems(status), ...resourceProblems(status)];
  const hasOfflineAgent = status.members.some((member) => member.status === 'no_response');
  /** @param {Api.RecentFailure} failure */
  const isExplained = ({ source, reason, resource }) => source !== 'enrollment' && reason !== 'token_expired' &&
    ((hasOfflineAgent && AGENT_FAILURES.includes(reason)) ||
      causes.some((cause) => cause.resources?.includes(resource)));
  const unexplained = failures.filter((failure) => isOngoing(failure) && !isExplained(failure));
  const distinct = groupBy(unexplained,
    ({ source, reason, message, actor }) => [source, reason, message, source === 'caller' && actor].join());
  return [...causes, ...distinct.map((same) => {
    const resources = same.map(({ resource }) => resource);
    const count = same.reduce((sum, failure) => sum + Number(failure.count), 0);
    return { ...failureProblem({ ...same[0], resource: listNames(resources), count }), resources };
  })];
}
