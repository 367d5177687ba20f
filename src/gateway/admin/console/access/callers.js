// The callers page.

import { get } from '../api.js';
import { createCaller, deleteCaller, editCaller, rotateCaller } from './caller-form.js';
import { creation, expiration } from './credentials.js';
import { closeButton, openDialog } from '../ui/dialog.js';
import { actionButton, el, relativeTime, table } from '../dom.js';
import { filterBar } from '../ui/forms.js';
import { card, emptyState, facts, pageHeader } from '../ui/layout.js';
import { lock } from './lock-actions.js';
import { menu } from '../ui/menu.js';
import { pagedList } from '../ui/paged-list.js';
import { href } from '../router.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

const MAX_LINES = 3;

// Shows the page.
export function show() {
  /** @param {PageQuery} query */
  const parameters = ({ search }) => ({ search: search?.toLowerCase() });
  /** @type {PagedList} */
  const list = pagedList('callers', parameters, ({ callers }, isFiltered) => table(t`Callers`, [
    [t`Name`, (caller) => el('strong', {}, caller.name)],
    [t`Expiration`, (caller) => expiration(caller.expire_time)],
    [t`Allowed resources`, (caller) => lines(caller.allow, MAX_LINES)],
    [t`Dedicated ports`, (caller) => caller.dedicated_port && [
      caller.dedicated_ports.map(({ port }) => port).join(', ') || t`Yes`,
      el('div', { class: 'soft' }, t`From ${caller.allowed_networks.join(', ') || t`any address`}`),
    ]],
    [t`Created`, creation],
    [t`Actions`, (caller) => menu(caller.name, [
      { label: t`Details`, onSelect: () => showDetails(caller) },
      { label: t`View sessions`, href: href('sessions', { view: 'history', caller: caller.name }) },
      ...(can('operator') && !caller.lease ? [
        { label: t`Edit resources`, onSelect: () => editCaller(caller, list.refresh) },
        { label: t`Lock`, danger: true, onSelect: () => lock('caller', caller.name) },
        { label: t`Rotate token`, danger: true, onSelect: () => rotateCaller(caller, list.refresh) },
      ] : []),
      ...(can('operator') ? [
        { label: t`Delete`, danger: true, onSelect: () => deleteCaller(caller, list.refresh) },
      ] : []),
    ]), 'actions'],
  ], callers, isFiltered ? t`No callers match the search.` : emptyState(t`No callers yet`,
    t`Create one for each application or person that connects to a resource.`)));
  const create = () => createCaller({}, list.refresh);
  return [
    pageHeader(t`Callers`, {
      description: t`A caller is an application or person with a token for specific resources.`,
      actions: can('operator') && actionButton(t`Create caller`, create, { kind: 'primary' }),
    }),
    card('', filterBar([['search', t`Search`]], list.restart), list),
  ];
}

/** @param {string[]} texts */
const lines = (texts, max = Infinity) => [
  texts.slice(0, max).map((text) => el('div', {}, text)),
  texts.length > max && el('div', { class: 'soft' }, t`and ${texts.length - max} more`),
];

// Gateways do not store when a token was last used, but they keep recent sessions in memory.
/** @param {Api.Caller} caller */
async function showDetails(caller) {
  const { sessions: [latest] } = await get('sessions', { caller: caller.name, include_closed: true, page_size: 1 });
  const ports = caller.dedicated_ports.map(({ resource, host, port }) => `${resource}: ${host}:${port}`);
  openDialog(t`Caller ${caller.name}`, facts([
    [t`ID`, el('code', {}, caller.id)],
    [t`Last session`, latest ? relativeTime(latest.start_time) : t`None in the recent history`],
    [t`Expiration`, expiration(caller.expire_time)],
    [t`Token issued`, creation(caller)],
    [t`Allowed resources`, lines(caller.allow)],
    [t`Dedicated ports`, lines(ports)],
    [t`Source networks`, lines(caller.allowed_networks)],
  ]), closeButton(t`Done`));
}
