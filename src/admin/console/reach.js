// Which member reaches which resource.

import { make, table } from './dom.js';
import { t } from './words.js';

const ROWS_MAX = 50;
const VERDICTS = { up: ['good', t`Reached`], suspect: ['warn', t`Doubtful`], down: ['bad', t`Not reached`] };

export function reach({ members, resources }) {
  if (!members.length || !resources.length) return [];
  const rows = resources.toSorted((one, other) => other.troubles.length - one.troubles.length).slice(0, ROWS_MAX);
  const columns = members.map((member) => [member.name || member.id, (resource) => cell(member, resource)]);
  return [make('section', {}, make('h2', {}, t`Who reaches what`),
    table(t`Who reaches what`, [[t`Resource`, (resource) => resource.name], ...columns], rows),
    rows.length < resources.length ? make('p', { class: 'soft' }, t`and ${resources.length - rows.length} more`) : '')];
}

// The group tells of troubles only. Their absence means nothing for a member that is away, or that may not have looked yet.
function cell(member, resource) {
  const judged = member.troubles.find((trouble) => trouble.resource === resource.name)?.judged;
  const isKnown = member.tunnels > 0 && member.status !== 'No response' && (judged || !resource.members_looking);
  const [kind, text] = (isKnown && VERDICTS[judged?.verdict ?? 'up']) || ['', t`Not known`];
  return [make('span', { class: `badge ${kind}` }, text), make('div', { class: 'soft' }, judged?.detail)];
}
