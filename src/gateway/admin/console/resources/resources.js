// The page that lists the resources of all groups.

import { el, serviceBadge, table } from '../dom.js';
import { targetOf, typeLabel } from '../groups/group-resources.js';
import { filterBar } from '../ui/forms.js';
import { card, emptyState, pageHeader } from '../ui/layout.js';
import { pagedList } from '../ui/paged-list.js';
import { href, query } from '../router.js';
import { stateFilters } from '../ui/state-filter.js';
import { t } from '../i18n.js';

/** @param {PageQuery} query */
const filters = ({ search, customer, state, unhealthy }) => ({ search, customer, state, unhealthy });

// Shows the page.
export function show() {
  const list = pagedList('resources', filters, resourceTable);
  const { customer } = query();
  return [
    pageHeader(customer ? t`Resources of ${customer}` : t`Resources`, {
      crumbs: customer ? [[t`All resources`, '#/resources']] : [],
      description: t`A resource is a private service that callers reach through a group’s agents.`,
    }),
    card('', filterBar([['search', t`Search`], ...stateFilters()], list.restart), list),
  ];
}

/** @param {Api.ListResources} page @param {boolean} isFiltered */
function resourceTable({ resources, total_size: total }, isFiltered) {
  const rows = resources.map((resource) => ({ ...resource, id: `${resource.group}/${resource.name}` }));
  return [
    table(t`Resources`, [
      [t`Name`, ({ group, name, display_name: title }) =>
        [el('a', { href: href('groups', group, 'resources', name) }, name), el('div', { class: 'soft' }, title)]],
      [t`Group`, ({ group }) => el('a', { href: href('groups', group) }, group)],
      [t`Status`, (resource) =>
        [serviceBadge(resource), resource.state !== 'healthy' && el('div', { class: 'soft' }, resource.message)]],
      [t`Type`, typeLabel],
      [t`Target`, (resource) => el('code', {}, targetOf(resource))],
    ], rows, isFiltered ? t`No resources match these filters.` :
      emptyState(t`No resources yet`, t`Open a group and select “Add resource”.`)),
    total > 0 && el('p', { class: 'soft' }, total === 1 ? t`1 resource` : t`${total} resources`),
  ];
}
