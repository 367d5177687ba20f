// The customers page.

import { encodePath, patch, post, remove } from '../api.js';
import { confirmDialog, formDialog } from '../ui/dialog.js';
import { actionButton, el, relativeTime, stateBadge, table } from '../dom.js';
import { filterBar } from '../ui/forms.js';
import { card, emptyState, pageHeader, toast } from '../ui/layout.js';
import { menu } from '../ui/menu.js';
import { labelLines, metadataChanges, metadataFields } from '../ui/metadata.js';
import { pagedList } from '../ui/paged-list.js';
import { go, href } from '../router.js';
import { stateFilters } from '../ui/state-filter.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

const MAX_GROUP_LINKS = 5;

/** @param {PageQuery} query */
const filters = ({ search, state, unhealthy }) => ({ search, state, unhealthy });

// Shows the page.
export function show() {
  const mayManage = can('admin', 'global');
  /** @type {PagedList} */
  const list = pagedList('customers', filters, ({ customers }, isFiltered) => table(t`Customers`, [
    [t`Name`, ({ name, display_name: title }) =>
      [el('a', { href: href('customers', name) }, name), el('div', { class: 'soft' }, title)]],
    [t`Status`, ({ state }) => stateBadge(state)],
    [t`Groups`, groupLinks],
    [t`External ID`, (customer) => customer.external_id],
    [t`Labels`, ({ labels }) => labelLines(labels).map((line) => el('div', {}, el('code', {}, line)))],
    [t`Created`, (customer) => relativeTime(customer.create_time)],
    mayManage && [t`Actions`, (customer) => menu(customer.name, [
      { label: t`Edit`, onSelect: () => editCustomer(customer, list.refresh) },
      { label: t`Delete`, danger: true, onSelect: () => deleteCustomer(customer, list.refresh) },
    ]), 'actions'],
  ], customers, isFiltered ? t`No customers match these filters.` : emptyState(t`No customers yet`,
    t`Create one for each tenant that hosts agents. Groups of your own organization need no customer.`)));
  return [
    pageHeader(t`Customers`, {
      description: t`A customer owns groups, and can have its own users and callers. Customers never see each other.`,
      actions: mayManage && actionButton(t`Create customer`, createCustomer, { kind: 'primary' }),
    }),
    card('', filterBar([['search', t`Search`], ...stateFilters()], list.restart), list),
  ];
}

/** @param {Api.Customer} customer */
function groupLinks({ name, groups }) {
  if (!groups.length) return el('span', { class: 'soft' }, t`None`);
  const rest = groups.length - MAX_GROUP_LINKS;
  return el('div', { class: 'row' },
    groups.slice(0, MAX_GROUP_LINKS).map((group) => el('a', { href: href('groups', `${name}/${group}`) }, group)),
    rest > 0 && el('a', { href: href('customers', name) }, t`and ${rest} more`));
}

function createCustomer() {
  /** @type {FieldSpec} */
  const name = ['name', t`Name`, t`Lowercase letters, digits and hyphens, such as acme. It cannot be changed.`,
    { required: true }];
  formDialog(t`Create customer`, [name, ...metadataFields({})], t`Create`, async (values) => {
    const customer = await post('customers', { ...metadataChanges({}, values), name: values.name.trim() });
    toast(t`Created customer ${customer.name}.`);
    go('customers', customer.name);
  });
}

/** @param {Api.Customer} customer @param {Action} refresh */
function editCustomer(customer, refresh) {
  formDialog(t`Edit customer ${customer.name}`, metadataFields(customer), t`Save`, async (values) => {
    await patch(encodePath('customers', customer.name), metadataChanges(customer, values));
    await refresh();
  });
}

/** @param {Api.Customer} customer @param {Action} refresh */
function deleteCustomer({ name, groups }, refresh) {
  if (groups.length) throw new Error(t`Customer ${name} still has groups. Delete them first.`);
  const consequence = t`This also deletes the customer’s users, callers and webhooks. It cannot be undone.`;
  confirmDialog(t`Delete customer ${name}?`, consequence, t`Delete`, async () => {
    await remove(encodePath('customers', name));
    await refresh();
  }, { typeToConfirm: name });
}
