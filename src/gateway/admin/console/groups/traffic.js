// The charts of a group's sessions and throughput per agent.

import { chartCard } from '../ui/chart.js';
import { el } from '../dom.js';
import { formatNumber, formatThroughput, rangeButtons, sumRates, throughput, throughputSeries } from '../ui/rates.js';
import { t } from '../i18n.js';

const COLOR_COUNT = 7;

// Returns the class that gives an agent the same color in every chart and diagram. Former agents are gray.
/** @param {Api.GroupMember[]} members @param {string} id */
export function agentColor(members, id) {
  const index = members.findIndex((member) => member.id === id);
  return index < 0 ? 'series-other' : `series-${index % COLOR_COUNT}`;
}

// The time range buttons and both charts. With `only`, the charts show just the agent with that ID.
/** @param {GroupData} data @param {Action} refresh @param {string} [only] */
export function trafficCharts({ status, traffic, topology }, refresh, only) {
  const agents = traffic.agents.filter(({ agent_id: id }) => !only || id === only);
  /**
   * @param {(series: Api.TrafficSeries) => number[]} valuesOf
   * @param {(rates: Api.TrafficRates) => number} currentOf
   */
  const series = (valuesOf, currentOf) => agents.map((agent) => ({
    name: agent.agent_name || agent.agent_id,
    color: agentColor(status.members, agent.agent_id),
    values: valuesOf(agent),
    current: currentOf(sumRates(topology.edges.filter((edge) => edge.agent_id === agent.agent_id))),
  }));
  /** @template T @param {{sessions: T}} traffic */
  const sessionsOf = ({ sessions }) => sessions;
  return [
    el('div', { class: 'card-header' }, el('h2', {}, t`Traffic`), rangeButtons(refresh)),
    el('div', { class: 'columns' },
      chartCard(only ? t`Open sessions` : t`Sessions by agent`, traffic, series(sessionsOf, sessionsOf), formatNumber),
      chartCard(only ? t`Throughput` : t`Throughput by agent`, traffic,
        series(throughputSeries, throughput), formatThroughput)),
  ];
}
