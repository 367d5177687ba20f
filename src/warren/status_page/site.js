// The group as one of its members sees it, for people at the site.

import { ago, badge, make, polled, table } from './dom.js';
import { reach, sessionRows, verdict } from './tables.js';
import { t } from './words.js';

async function get(what) {
  const signal = AbortSignal.timeout(10_000);
  const answer = await fetch(what, { signal }).catch(() => {
    throw new Error(t`The agent does not answer.`);
  });
  if (!answer.ok) throw new Error(await answer.text());
  return answer.json();
}

const colored = (kind, text) => make('span', { class: `badge ${kind}` }, text);
const section = (title, ...content) => make('section', {}, make('h2', {}, title), ...content);
const title = make('h1', {}, t`This agent`);

function cloud({ away, gateways }) {
  const names = make('p', { class: 'soft' }, gateways.join(', '));
  if (!away) return section(t`Gateway`, make('p', {}, colored('good', t`In touch`)), names);
  return section(t`Gateway`,
    make('p', {}, colored('bad', t`Out of reach`), ' ', t`since`, ' ', make('strong', {}, new Date(away.since_ms).toLocaleString()), ', ', ago(away.since_ms), '. ', t`Until it is back, nobody outside reaches anything through this agent.`),
    away.why && make('p', {}, away.why), names);
}

function group({ quorum, leader, revision, trouble }) {
  return section(t`Group`,
    make('p', {}, ...(quorum ? [colored('good', t`Has a majority`)] : [colored('warn', t`No majority`), ' ', t`The config cannot be changed.`])),
    trouble && make('p', { class: 'problem' }, trouble),
    make('p', { class: 'soft' }, leader ? t`Revision ${revision}, led by ${leader}` : t`Revision ${revision}, without a leader`));
}

const members = (seen) => section(t`Members`, table(t`Members`, [
  [t`Name`, (member) => (member.id === seen.member ? make('strong', {}, member.name) : member.name)],
  [t`Status`, (member) => [badge(member.status), make('div', { class: 'soft' }, member.reason)]],
  [t`Role`, (member) => member.role],
  [t`Weight`, (member) => member.weight, 'number'],
  [t`Version`, (member) => member.version],
], seen.members, t`This agent has not joined its group yet.`));

// What a member has said before it fell silent may be old.
function whoReaches(seen) {
  const isTrouble = (judged) => judged.verdict !== 'up';
  const all = seen.resources.map((resource) => ({ ...resource, troubles: Object.values(resource.verdicts).filter(isTrouble) }));
  return reach({ ...seen, resources: all }, (member, resource) => (member.status === 'No response' ? undefined : resource.verdicts[member.id]));
}

const resources = (seen) => section(t`Resources, from this machine`, table(t`Resources`, [
  [t`Name`, (resource) => [resource.name, make('div', { class: 'soft' }, resource.description)]],
  [t`Target`, (resource) => make('code', {}, resource.target)],
  [t`Reached`, (resource) => verdict(resource.verdicts[seen.member])],
], seen.resources, t`The group has no resources yet.`), more(seen.resources, seen.resources_total));

const failed = make('input', { type: 'checkbox', onchange: () => state.refresh() });

function sessions(seen, self) {
  const shown = failed.checked ? seen.failed : [...seen.sessions, ...seen.ended];
  // A session that was tried twice has one trace, which so is no key for a row.
  const rows = shown.map(({ trace, ...session }) => ({ ...session, name: trace, member_name: self?.name }));
  return section(t`Sessions through this agent`, make('p', { class: 'soft' }, t`${seen.sessions_total} open now`),
    sessionRows(rows, ({ name }) => make('code', { title: name }, name.slice(0, 8))));
}

const secrets = ({ secrets: names }) => section(t`Secrets that the group keeps`, make('p', {}, names.join(', ') || t`None.`));

function more(shown, total) {
  return total > shown.length ? make('p', { class: 'soft' }, t`and ${total - shown.length} more`) : '';
}

function config({ revision, document: text, history }) {
  return [
    make('pre', { tabindex: 0, 'aria-label': t`Config, revision ${revision}` }, text),
    ...history.map((change) => make('details', { 'data-key': change.revision },
      make('summary', {}, t`Revision ${change.revision} by ${change.author}`, ' ', ago(change.at_ms)),
      make('pre', {}, change.diff.join('\n')))),
  ];
}

const state = polled(() => get('group'), (seen) => {
  seen.members.sort((one, other) => one.name.localeCompare(other.name));
  const self = seen.members.find((member) => member.id === seen.member);
  title.textContent = self ? t`${seen.group}, seen by ${self.name}` : seen.group;
  document.title = `${seen.group} · Warren`;
  return [cloud(seen), group(seen), members(seen), resources(seen), ...whoReaches(seen), sessions(seen, self), secrets(seen)];
});
state.className = 'parts';

// It may be long, so it is asked for when somebody wants to see it.
const settings = make('section', {}, make('h2', {}, t`Config`));
const show = make('button', { type: 'button', class: 'quiet', onclick: () => show.replaceWith(polled(() => get('config'), config, 10_000)) }, t`Show the config and its history`);
settings.append(show);

document.getElementById('page').append(make('div', { class: 'row' }, title, make('label', { class: 'row' }, failed, t`Only sessions that failed`)), state, settings);
