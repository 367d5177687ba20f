// A group's live topology: the traffic from gateways through agents to resources.
//
// Nodes are spread evenly over their column, so the ends of each edge follow from their positions in the list.

import { el, formatMillis, stateKind, stateLabel, svg } from '../dom.js';
import { icon } from '../ui/icons.js';
import { card } from '../ui/layout.js';
import { formatSessions, formatThroughput, sumRates, throughput } from '../ui/rates.js';
import { reachability, resourceHealth } from '../resources/resource-health.js';
import { href } from '../router.js';
import { agentColor } from './traffic.js';
import { t, translate } from '../i18n.js';

/**
 * @typedef {{ids: string[], name: string, kind: string, note?: string, href?: string, tag?: string | false,
 *   color?: string, rates: Api.TrafficRates}} FlowNode
 */
/** @typedef {{agent: FlowNode, state: string, rates: Api.TrafficRates, note?: string}} Flow */
/** @typedef {(from: FlowNode, to: FlowNode) => Flow | false} Connect */

const MAX_NODES = 8;
// With more edges than this between two columns, they are drawn thinner.
const MAX_WIDE_EDGES = 20;

// A node is { ids, name, kind, note, href, tag, color, rates }. `ids` lists the objects that it stands for.
// If a column is too long, the nodes that are healthy and idle are the first to fold into one.
/** @param {FlowNode[]} nodes @param {string} [link] @returns {FlowNode[]} */
function fold(nodes, link) {
  if (nodes.length <= MAX_NODES) return nodes;
  /** @param {FlowNode} node */
  const rank = ({ kind, rates }) => 2 * Number(kind !== 'good') + Number(rates.sessions + throughput(rates) > 0);
  const kept = new Set(nodes.toSorted((a, b) => rank(b) - rank(a)).slice(0, MAX_NODES - 1));
  const rest = nodes.filter((node) => !kept.has(node));
  const unhealthy = rest.filter(({ kind }) => kind !== 'good').length;
  return [...nodes.filter((node) => kept.has(node)), {
    ids: rest.flatMap(({ ids }) => ids),
    name: t`${rest.length} more`,
    kind: unhealthy ? 'warn' : 'good',
    note: unhealthy ? t`${unhealthy} unhealthy` : '',
    href: link,
    rates: sumRates(rest),
  }];
}

/** @param {Api.GroupStatus} status @param {Api.Topology} topology */
function columns({ members, resources, group_id: group }, topology) {
  /** @param {keyof Api.TrafficEdge} field @param {string} id */
  const ratesOf = (field, id) => sumRates(topology.edges.filter((edge) => edge[field] === id));
  /** @param {string} id @param {string} kind @param {string} [note] */
  const gateway = (id, kind, note) => ({ ids: [id], name: id, kind, note, rates: ratesOf('gateway', id) });
  return [
    fold([
      ...topology.gateways.map((id) => gateway(id, 'good')),
      ...topology.unreachable.map(({ gateway: id }) => gateway(id, 'bad', t`Not responding`)),
    ]),
    fold(members.map(({ id, name, status, role }) => ({
      ids: [id],
      name,
      kind: stateKind(stateLabel(status)),
      note: status === 'active' ? '' : translate(stateLabel(status)),
      href: href('agents', id),
      tag: role === 'leader' && t`Leader`,
      color: agentColor(members, id),
      rates: ratesOf('agent_id', id),
    })), href('groups', group, 'agents')),
    fold(resources.map((resource) => {
      const { kind, text } = reachability(resource);
      const { name } = resource;
      const link = href('groups', group, 'resources', name);
      return { ids: [name], name, kind, note: kind === 'good' ? '' : text, href: link,
        rates: ratesOf('resource', name) };
    }), href('groups', group, 'resources')),
  ];
}

/** @param {FlowNode} node */
function nodeElement({ ids, name, kind, note, href: link, tag, color = '', rates }) {
  const traffic = [el('span', {}, formatSessions(rates.sessions)), el('span', {}, formatThroughput(throughput(rates)))];
  return el('li', { 'data-key': ids[0] }, el(link ? 'a' : 'div', { class: `node ${kind} ${color}`, href: link },
    el('div', {}, icon(kind === 'neutral' ? 'info' : kind), el('strong', {}, name), tag && el('em', {}, tag)),
    el('small', {}, note || traffic)));
}

// Draws the edges between two columns. `connect` returns { agent, state, rates, note } for two nodes, or nothing.
/** @param {FlowNode[]} sources @param {FlowNode[]} targets @param {Connect} connect @param {number} peak */
function edgeLayer(sources, targets, connect, peak) {
  /** @param {FlowNode[]} nodes @param {FlowNode} node */
  const center = (nodes, node) => 100 * (nodes.indexOf(node) + 0.5) / nodes.length;
  const edges = sources.flatMap((from) => targets.map((to) => {
    const flow = connect(from, to);
    return flow && { from, to, ...flow };
  })).filter(Boolean)
    .map((edge) => ({ ...edge, y1: center(sources, edge.from), y2: center(targets, edge.to),
      rate: throughput(edge.rates) }));
  const maxWidth = edges.length > MAX_WIDE_EDGES ? 2 : 6;
  /** @param {typeof edges[number]} edge */
  const path = ({ from, to, agent, state, rates, note, y1, y2, rate }) => {
    const isBusy = state === 'up' && rate + rates.sessions > 0;
    const details = [formatSessions(rates.sessions), formatThroughput(rate), note].filter(Boolean).join(', ');
    return svg('path', {
      class: `edge ${state} ${isBusy ? agent.color ?? 'series-other' : ''}`,
      d: `M0 ${y1}C50 ${y1} 50 ${y2} 100 ${y2}`,
      'stroke-width': isBusy ? (1.25 + maxWidth * Math.sqrt(rate / peak)).toFixed(1) : 1.25,
      'data-agent': agent.name,
      'data-rate': Math.round(rate),
    }, svg('title', {}, `${from.name} → ${to.name}: ${details}`));
  };
  // There is room for labels only if edges do not cross. Each goes outside its curve, where that is level.
  /** @param {typeof edges[number]} edge */
  const label = ({ y1, y2, rate, state }) => {
    const [x, y] = sources.length === 1 ? [74, y2] : [26, y1];
    return state === 'up' && rate > 0 &&
      svg('text', { x: `${x}%`, y: `${y}%`, dy: y > 50 ? 16 : -8 }, formatThroughput(rate));
  };
  return el('div', { class: 'edges' }, svg('svg', { 'aria-hidden': 'true' },
    svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' }, edges.map(path)),
    Math.min(sources.length, targets.length) === 1 && edges.map(label)));
}

// A panel with the diagram. `status` and `topology` are responses of the API. `aside` appears beside the diagram.
/** @param {Api.GroupStatus} status @param {Api.Topology} topology @param {Child} [aside] */
export function topologyCard(status, topology, aside) {
  const [gateways, agents, resources] = columns(status, topology);
  const peak = Math.max(1, ...agents.map(({ rates }) => throughput(rates)));
  /**
   * @template {string} Key
   * @template {Record<Key | 'agent_id', string>} Entry
   * @param {Entry[]} list
   * @param {FlowNode} agent
   * @param {Key} field
   * @param {FlowNode} other
   */
  const between = (list, agent, field, other) =>
    list.filter((entry) => agent.ids.includes(entry.agent_id) && other.ids.includes(entry[field]));
  /** @type {Connect} */
  const tunnel = (gateway, agent) => {
    const [found] = between(topology.tunnels, agent, 'gateway', gateway);
    const rates = sumRates(between(topology.edges, agent, 'gateway', gateway));
    if (found) return { agent, state: 'up', rates, note: found.rtt && t`RTT ${formatMillis(found.rtt)}` };
    // An agent need not have a tunnel to every gateway.
    const isConnected = topology.tunnels.some(({ agent_id: id }) => agent.ids.includes(id));
    return !isConnected && { agent, state: 'down', rates, note: t`offline` };
  };
  /** @type {Connect} */
  const route = (agent, node) => {
    const member = /** @type {Api.GroupMember} */ (status.members.find(({ id }) => id === agent.ids[0]));
    const resource = node.ids.length === 1 && status.resources.find(({ name }) => name === node.ids[0]);
    /** @type {HealthReport} */
    const health = resource && agent.ids.length === 1 ? resourceHealth(member, resource) : {};
    const rates = sumRates(between(topology.edges, agent, 'resource', node));
    const isFailing = health.status === 'down' || health.status === 'suspect';
    const isUnused = health.label || (member.status === 'no_response' && agent.ids.length === 1);
    return !isUnused && { agent, state: isFailing ? 'down' : 'up', rates, note: health.detail };
  };
  /** @param {string} heading @param {FlowNode[]} nodes @param {string} [empty] */
  const column = (heading, nodes, empty) => el('div', { class: 'nodes' }, el('h3', {}, heading),
    nodes.length ? el('ul', {}, nodes.map(nodeElement))
      : el('ul', {}, el('li', {}, el('div', { class: 'node none' }, empty))));
  const description = t`Traffic in the last 10 seconds. Wider lines carry more, and dashed lines are down.`;
  return card({ title: t`Topology`, description },
    el('div', { class: 'topology' },
      el('div', { class: 'flow' },
        column(t`Gateways`, gateways),
        edgeLayer(gateways, agents, tunnel, peak),
        column(t`Agents`, agents, t`No agents`),
        edgeLayer(agents, resources, route, peak),
        column(t`Resources`, resources, t`No resources`)),
      aside));
}
