// The changes that a gateway observes in a group, which charts mark and lists show.

import { el, relativeTime } from '../dom.js';
import { icon } from '../ui/icons.js';
import { card } from '../ui/layout.js';
import { href } from '../router.js';
import { t } from '../i18n.js';

// By kind: the color and icon, the label in a chart's legend, and the sentence for a list.
/** @type {Record<Api.MarkerKind, {kind: string, label?: string, text: (agent: string, revision: number) => string}>} */
export const EVENTS = {
  quorum_lost: { kind: 'bad', label: t`Quorum lost`, text: () => t`Quorum lost` },
  agent_offline: { kind: 'bad', label: t`Failover`, text: (agent) => t`${agent} went offline` },
  agent_drained: { kind: 'warn', label: t`Drain`, text: (agent) => t`${agent} stopped taking sessions` },
  config_changed: { kind: 'info', label: t`Config change`, text: (_, revision) => t`Config revision ${revision}` },
  agent_online: { kind: 'good', label: t`Agent in service`, text: (agent) => t`${agent} came online` },
  agent_resumed: { kind: 'good', label: t`Agent in service`, text: (agent) => t`${agent} returned to service` },
  quorum_restored: { kind: 'good', text: () => t`Quorum restored` },
  leader_changed: { kind: 'info', text: (agent) => t`${agent} became the leader` },
};

// Describes one of the API's markers.
/** @param {Api.Marker} marker */
export const eventText = (marker) =>
  EVENTS[marker.kind]?.text(marker.agent_name || marker.agent_id, marker.revision) ?? marker.message;

// A panel that lists markers. With `showGroup`, each links to its group.
/** @param {Api.Marker[]} markers */
export function eventsCard(markers, { showGroup = false } = {}) {
  /** @param {Api.Marker} marker */
  const item = (marker) => {
    const kind = EVENTS[marker.kind]?.kind ?? 'info';
    return el('li', { class: kind }, icon(kind),
      el('div', {}, eventText(marker), showGroup && el('a', { href: href('groups', marker.group_id) }, marker.group)),
      el('small', {}, relativeTime(marker.time)));
  };
  return card(t`Recent events`, markers.length
    ? el('ul', { class: 'events' }, markers.map(item))
    : el('p', { class: 'empty' }, t`No failovers, drains or config changes.`));
}
