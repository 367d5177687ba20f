// A diagram of the links between a group's agents, over which they run Raft.

import { colorBadge, el, svg } from '../dom.js';
import { agentColor } from './traffic.js';
import { t } from '../i18n.js';

const MAX_AGENTS = 9;
const MAX_NAME_LENGTH = 11;
const [WIDTH, HEIGHT, RADIUS] = [240, 190, 62];
// From the worst path to the best.
/** @type {Record<string, string>} */
const PATHS = { down: t`Down`, relayed: t`Relayed`, direct: t`Direct` };
/** @type {Record<string, string>} */
const PATH_KINDS = { down: 'bad', relayed: 'warn', direct: 'good' };

// Returns the worse of the paths that two agents report for their link.
/** @param {Api.PeerLink[]} links @param {string} a @param {string} b */
export function peerPath(links, a, b) {
  const reports = links.filter(({ agent_id: from, peer_id: to }) => [from, to].includes(a) && [from, to].includes(b));
  return Object.keys(PATHS).find((path) => reports.some((report) => report.path === path)) ?? 'down';
}

// A badge for a result of `peerPath`.
/** @param {string} path */
export const pathBadge = (path) => colorBadge(PATH_KINDS[path], PATHS[path]);

/** @param {Api.GroupMember & {x: number, y: number}} point @param {Api.GroupMember[]} members */
function agentPoint({ id, name, role, status, x, y }, members) {
  const isAbove = y < HEIGHT / 2 - 1;
  // Names tend to differ at the end.
  const label = name.length > MAX_NAME_LENGTH ? `…${name.slice(1 - MAX_NAME_LENGTH)}` : name;
  const outward = members.length > 4 ? (x - WIDTH / 2) * 0.35 : 0;
  return svg('g', { class: status === 'no_response' ? 'offline' : agentColor(members, id) },
    svg('title', {}, name),
    role === 'leader' && svg('circle', { class: 'leader', cx: x, cy: y, r: 11 }),
    svg('circle', { cx: x, cy: y, r: 7 }),
    svg('text', { x: x + outward, y: y + (isAbove ? -16 : 25) }, label));
}

// Returns the diagram with its legend, or nothing for a group without peers.
/** @param {Api.GroupStatus} status @param {Api.Topology} topology */
export function peerLinks({ members, quorum }, { peer_links: links }) {
  const joined = members.filter(({ role }) => role !== 'none').slice(0, MAX_AGENTS);
  if (joined.length < 2) return '';
  const points = joined.map((member, index) => {
    const angle = 2 * Math.PI * index / joined.length + (joined.length === 2 ? -Math.PI / 2 : 0);
    return { ...member, x: WIDTH / 2 + RADIUS * Math.sin(angle), y: HEIGHT / 2 - RADIUS * Math.cos(angle) };
  });
  const pairs = points.flatMap((a, index) => points.slice(index + 1).map((b) => {
    const path = peerPath(links, a.id, b.id);
    return { a, b, path, text: t`${a.name} and ${b.name}: ${PATHS[path]}` };
  }));
  /** @param {typeof pairs[number]} pair */
  const line = ({ a, b, path, text }) =>
    svg('line', { class: path, x1: a.x, y1: a.y, x2: b.x, y2: b.y }, svg('title', {}, text));
  /** @param {string} path */
  const key = (path) => el('small', {},
    svg('svg', { width: 18, height: 8, 'aria-hidden': 'true' }, svg('line', { class: path, x2: 18, y1: 4, y2: 4 })),
      PATHS[path]);
  const description = pairs.map(({ text }) => text).join('. ');
  return el('div', { class: 'peers' }, el('h3', {}, t`Peer links`),
    svg('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: 'img', 'aria-label': description },
      pairs.map(line), points.map((point) => agentPoint(point, members))),
    el('div', { class: 'row' }, Object.keys(PATHS).reverse().map(key)),
    el('div', { class: 'row' }, quorum ? colorBadge('good', t`Has quorum`) : colorBadge('bad', t`No quorum`)));
}
