// The gateways page.

import { colorBadge, el, relativeTime, severityKind, table } from '../dom.js';
import { callout, card, emptyState, pageHeader, richText } from '../ui/layout.js';
import { liveView } from '../live.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

// The color and label of each state.
/** @type {Record<Api.GatewayState, Badge>} */
const STATES = { online: ['good', t`Online`], unreachable: ['warn', t`Unreachable`], offline: ['bad', t`Offline`] };

// Shows the page.
export function show() {
  const header = pageHeader(t`Gateways`, {
    description: t`Gateways that share a store find each other, and each can serve every group.`,
  });
  if (!can('viewer', 'global')) return [header, card('', emptyState('', t`This page needs global scope.`))];
  return [header, liveView((read) => read('gateways'), ({ gateways }) => [
    gateways.flatMap(({ id, conditions }) => conditions.map((condition) => conditionCallout(id, condition))),
    card('', gatewayTable(gateways)),
    gateways.length === 1 && callout('info',
      t`While this gateway is down, callers cannot connect. For high availability, run two with a PostgreSQL store.`),
  ])];
}

/** @param {string} gateway @param {Api.Condition} condition */
const conditionCallout = (gateway, { severity, message, advice }) =>
  callout(severityKind(severity), el('p', {}, el('strong', {}, `${gateway}: `), richText(message)),
    advice && el('p', {}, richText(advice)));

/** @param {Api.Gateway[]} gateways */
function gatewayTable(gateways) {
  // Only a gateway that answered has reported its counts.
  /** @param {'agents' | 'sessions'} key @returns {(gateway: Api.Gateway) => Child} */
  const ifOnline = (key) => (gateway) => gateway.state === 'online' && gateway[key];
  return table(t`Gateways`, [
    [t`Gateway`, ({ id, current }) =>
      [el('strong', {}, id), current && el('div', { class: 'soft' }, t`Serves this page`)]],
    [t`State`, ({ state, message, last_seen_time: seen }) => [
      colorBadge(...STATES[state]),
      el('div', { class: 'soft' }, richText(message)),
      seen && el('div', { class: 'soft' }, t`Last heartbeat:`, ' ', relativeTime(seen)),
    ]],
    [t`URL`, ({ url, address }) => [url, address !== url && el('div', { class: 'soft' }, address)]],
    [t`Version`, (gateway) => gateway.version],
    [t`Agents`, ifOnline('agents'), 'number'],
    [t`Sessions`, ifOnline('sessions'), 'number'],
  ], gateways, t`No gateway has registered yet.`);
}
