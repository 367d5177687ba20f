// The page that lists groups, the most severe first.

import { el } from '../dom.js';
import { filterBar } from '../ui/forms.js';
import { createGroupButton, groupTable, noGroups } from './group-table.js';
import { card, pageHeader } from '../ui/layout.js';
import { pagedList } from '../ui/paged-list.js';
import { unreachableNote } from './problems.js';
import { currentRange } from '../ui/rates.js';
import { query } from '../router.js';
import { stateFilters } from '../ui/state-filter.js';
import { t } from '../i18n.js';

/** @param {PageQuery} query */
const filters = ({ search, customer, unhealthy, state }) => ({ search, customer, unhealthy, state });

// Shows the page.
export function show() {
  const list = pagedList('overview', (values) => ({ ...filters(values), range: currentRange() }), (page) => {
    const { groups, total_size: total, unhealthy_size: unhealthy } = page;
    const isFiltered = Object.values(filters(query())).some(Boolean);
    const summary = total === 1 ? t`1 group, ${unhealthy} unhealthy` : t`${total} groups, ${unhealthy} unhealthy`;
    return [
      unreachableNote(page.unreachable),
      groupTable(groups, isFiltered ? t`No groups match these filters.` : noGroups(), { hasDetails: true }),
      total > 0 && el('p', { class: 'soft' }, summary),
    ];
  });
  const { customer } = query();
  return [
    pageHeader(customer ? t`Groups of ${customer}` : t`Groups`, {
      crumbs: customer ? [[t`All groups`, '#/groups']] : [],
      description: t`A group is the set of agents that serve one site.`,
      actions: createGroupButton(),
    }),
    filterBar([['search', t`Search`], ...stateFilters()], list.restart),
    card('', list),
  ];
}
