// The tab that lists a group's resources, and the cells that it shares with the resource page.

import { actionButton, colorBadge, el, pager, table } from '../dom.js';
import { filterBar } from '../ui/forms.js';
import { readGroup } from './group-data.js';
import { card, emptyState } from '../ui/layout.js';
import { liveView } from '../live.js';
import { menu } from '../ui/menu.js';
import { formatThroughput, sumRates, throughput } from '../ui/rates.js';
import { resourceActions } from '../resources/resource-actions.js';
import { reachability, reachabilityBadge } from '../resources/resource-health.js';
import { href, query } from '../router.js';
import { t } from '../i18n.js';

const PAGE_SIZE = 50;
const TYPE_LABELS = {
  tcp: 'TCP', postgres: 'PostgreSQL', mysql: 'MySQL', sqlserver: 'SQL Server', ldap: 'LDAP', http: 'HTTP',
  folder: t`Folder`, commands: t`Commands`,
};

// Names a resource's type.
/** @param {Api.Resource} resource */
export const typeLabel = ({ type }) => TYPE_LABELS[type] ?? type;

// The address, folder or command set that a resource leads to.
/** @param {Api.Resource} resource */
export const targetOf = ({ target, folder, commands }) => target || (folder ?? commands)?.name || '';

// Says who can connect to a resource.
/** @param {Api.Resource} resource */
export function accessLabel({ auth, allowed_networks: networks }) {
  const from = networks.length > 0 && el('div', { class: 'soft' }, t`Only from ${networks.join(', ')}`);
  if (auth === 'token') return [t`Token required`, from];
  return from || colorBadge('warn', t`No authentication`);
}

// The button that shows how to connect to a resource.
/** @param {Api.Group} group @param {Api.Resource} resource @param {string} [kind] */
export function connectButton(group, resource, kind) {
  const open = async () => (await import('../resources/connect.js')).connect(group, resource);
  return actionButton(t`Connect`, open, { kind, subject: resource.name });
}

/** @param {Api.Resource} resource */
function matches(resource) {
  const { search = '', unhealthy } = query();
  const text = [resource.name, resource.display_name, resource.description, targetOf(resource)].join(' ');
  return text.toLowerCase().includes(search.toLowerCase()) && !(unhealthy && reachability(resource).kind === 'good');
}

// Returns the tab's content.
/** @param {Api.Group} group */
export function resourcesTab({ id }) {
  const pages = pager(() => view.refresh());
  /** @type {View} */
  const view = liveView((read) => readGroup(read, id), ({ group, status, topology }) => {
    /** @param {Api.Resource} resource */
    const ratesOf = ({ name }) => sumRates(topology.edges.filter((edge) => edge.resource === name));
    const found = status.resources.filter(matches);
    const first = Number(pages.token());
    const empty = status.resources.length ? t`No resources match these filters.` : emptyState(t`No resources yet`,
      t`A resource is a service on your private network, such as a database, a web application or a folder.`);
    return [table(t`Resources`, [
      [t`Name`, (resource) => [
        el('a', { href: href('groups', id, 'resources', resource.name) }, resource.name),
        el('div', { class: 'soft' }, resource.display_name || resource.description),
      ]],
      [t`Health`, reachabilityBadge],
      [t`Target`, (resource) =>
        [el('code', {}, targetOf(resource)), el('div', { class: 'soft' }, typeLabel(resource))]],
      [t`Access`, accessLabel],
      [t`Sessions`, (resource) => ratesOf(resource).sessions, 'number'],
      [t`Throughput`, (resource) => formatThroughput(throughput(ratesOf(resource))), 'number'],
      [t`Actions`, (resource) =>
        [connectButton(group, resource), menu(resource.name, resourceActions(group, resource, view.refresh))],
          'actions'],
    ], found.slice(first, first + PAGE_SIZE), empty),
    pages.buttons(found.length > first + PAGE_SIZE && String(first + PAGE_SIZE))];
  });
  return [
    filterBar([['search', t`Search`], ['unhealthy', t`Unhealthy only`, { type: 'checkbox' }]], pages.first),
    card('', view),
  ];
}
