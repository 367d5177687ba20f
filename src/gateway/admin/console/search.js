// One search across customers, groups, agents and resources.

import { el, serviceBadge, stateBadge, table } from './dom.js';
import { groupName } from './groups/group-table.js';
import { filterBar } from './ui/forms.js';
import { card, emptyState, pageHeader } from './ui/layout.js';
import { liveView } from './live.js';
import { href, query } from './router.js';
import { t } from './i18n.js';

const MAX_RESULTS = 10;

/** @typedef {{id: string, name: string, link: string, detail?: string, status: Child}} SearchResult */

// Shows the page.
export function show() {
  const view = liveView(load, render);
  return [
    pageHeader(t`Search`, { description: t`Find a customer, group, agent or resource by any part of its name.` }),
    filterBar([['search', t`Name`]], view.refresh),
    view,
  ];
}

/** @param {Read} read */
async function load(read) {
  const { search } = query();
  if (!search) return undefined;
  const parameters = { search, page_size: MAX_RESULTS };
  return Promise.all([
    read('customers', parameters),
    read('groups', parameters),
    read('agents', { ...parameters, exclude_revoked: true }),
    read('resources', parameters),
  ]);
}

/** @param {Awaited<ReturnType<typeof load>>} lists */
function render(lists) {
  if (!lists) return [];
  if (lists.every((list) => !list.total_size)) return card('', emptyState('', t`Nothing has this in its name.`));

  const [customers, groups, agents, resources] = lists;
  return [
    results(t`Customers`, 'customers', customers.total_size, customers.customers.map((customer) => ({
      id: customer.id,
      name: customer.name,
      link: href('customers', customer.name),
      detail: customer.display_name,
      status: stateBadge(customer.state),
    }))),
    results(t`Groups`, 'groups', groups.total_size, groups.groups.map((group) => ({
      id: group.id,
      name: groupName(group),
      link: href('groups', group.id),
      detail: group.display_name,
      status: serviceBadge(group),
    }))),
    results(t`Agents`, 'agents', agents.total_size, agents.agents.map((agent) => ({
      id: agent.id,
      name: agent.name,
      link: href('agents', agent.id),
      detail: agent.group,
      status: stateBadge(agent.status),
    }))),
    results(t`Resources`, 'resources', resources.total_size, resources.resources.map((resource) => ({
      id: `${resource.group}/${resource.name}`,
      name: resource.name,
      link: href('groups', resource.group, 'resources', resource.name),
      detail: resource.group,
      status: serviceBadge(resource),
    }))),
  ];
}

// The matches of one kind. `page` is the path of the list that has all of them.
/** @param {string} title @param {string} page @param {number} total @param {SearchResult[]} rows */
function results(title, page, total, rows) {
  if (!total) return null;
  const all = total > rows.length && el('a', { href: href(page, { search: query().search }) }, t`View all ${total}`);
  const section = card({ title, actions: all }, table(title, [
    [t`Name`, ({ name, link, detail }) => [el('a', { href: link }, name), el('div', { class: 'soft' }, detail)], 'wide'],
    [t`Status`, ({ status }) => status],
  ], rows));
  section.dataset.key = page;
  return section;
}
