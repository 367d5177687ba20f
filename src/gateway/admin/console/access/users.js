// The users page.

import { encodePath, post, remove } from '../api.js';
import { byName, creation, days, durationOptions, expiration, shownOnce } from './credentials.js';
import { confirmDialog, formDialog } from '../ui/dialog.js';
import { actionButton, colorBadge, el, relativeTime, table } from '../dom.js';
import { filterBar } from '../ui/forms.js';
import { card, facts, pageHeader } from '../ui/layout.js';
import { menu } from '../ui/menu.js';
import { pagedList } from '../ui/paged-list.js';
import { href } from '../router.js';
import { customerOptions, groupOptions } from './scopes.js';
import { can, whoami } from '../user.js';
import { t } from '../i18n.js';

/** @param {Api.User} user */
const isSelf = (user) => user.id === whoami().user.id;
/** @param {Api.User} user */
const roleName = ({ role }) => ({ viewer: t`Viewer`, operator: t`Operator`, admin: t`Admin` })[role];
/** @param {Partial<Api.User>} scope */
const scopeName = ({ group, customer }) =>
  (group && t`Group ${group}`) || (customer && t`Customer ${customer}`) || t`Global`;

// Shows the page.
export function show() {
  /** @type {PagedList} */
  const list = pagedList('users', ({ search }) => ({ search: search?.toLowerCase() }), ({ users }) => table(t`Users`, [
    [t`Name`, (user) => [el('strong', {}, user.name), ' ', isSelf(user) && colorBadge('info', t`You`)]],
    [t`Role`, roleName],
    [t`Scope`, scopeName],
    [t`Token expiration`, ({ expire_time: current, previous_token_expire_time: previous }) => [
      expiration(current),
      previous && el('div', { class: 'soft' }, t`Previous token:`, ' ', relativeTime(previous)),
    ]],
    [t`Created`, creation],
    [t`Actions`, (user) => menu(user.name, [
      { label: t`View activity`, href: href('audit', { actor: fullName(user) }) },
      can('admin') && { label: t`Renew token`, onSelect: () => renewUser(user, list.refresh) },
      can('admin') && !isSelf(user)
        && { label: t`Delete`, danger: true, onSelect: () => deleteUser(user, list.refresh) },
    ]), 'actions'],
  ], users, t`No users match the search.`));
  return [
    pageHeader(t`Users`, {
      description: t`Operators and automation that use this console and the admin API.`,
      actions: can('admin') && actionButton(t`Create user`, () => createUser(list.refresh), { kind: 'primary' }),
    }),
    card('', filterBar([['search', t`Search`]], list.restart), list),
  ];
}

/** @param {Api.User} user */
const fullName = ({ name, group, customer }) => (group || customer ? `${group || customer}/${name}` : name);

/** @template T @param {Api.User} user @param {(path: `users/${string}`) => Promise<T>} request */
const requestFor = (user, request) =>
  byName({ id: user.id, name: fullName(user) }, (reference) => request(encodePath('users', reference)));

/** @param {Action} refresh */
async function createUser(refresh) {
  const [customers, groups] = await Promise.all([customerOptions(), can('admin', 'customer') ? groupOptions() : []]);
  const scopes = [
    ['', scopeName(whoami().user)],
    ...customers.map((customer) => [`customer:${customer}`, scopeName({ customer })]),
    ...groups.map(([id, group]) => [`group:${id}`, scopeName({ group })]),
  ];
  const roles = [
    ['viewer', t`Viewer: read only`],
    ['operator', t`Operator: resources, secrets, callers and routing`],
    ['admin', t`Admin: also groups, agents, tokens and users`],
  ];
  formDialog(t`Create user`, [
    ['name', t`Name`, t`Lowercase letters, digits and hyphens.`, { required: true }],
    ['role', t`Role`, '', { options: roles }],
    ['scope', t`Scope`, t`The user sees nothing outside it. Role and scope cannot be changed later.`,
      { options: scopes }],
    ['ttl', t`Token expires`, '', { options: [...durationOptions(), ['0s', t`Never`]], value: days(90) }],
  ], t`Create`, async ({ name, role, scope, ttl }) => {
    const [level, owner] = scope.split(':');
    const { user, token } = await post('users', { name: name.trim(), role, ttl, ...(scope && { [level]: owner }) });
    refresh();
    return shownOnce(t`Copy the API token for ${fullName(user)} now.`, token);
  });
}

/** @param {Api.User} user @param {Action} refresh */
function renewUser(user, refresh) {
  // Without an overlap, renewing your own token would sign you out before you could copy the new one.
  const overlaps = [!isSelf(user) && ['0s', t`Not at all`], ...durationOptions(30)].filter(Boolean);
  const lifetimes = [['', t`Same lifetime as before`], ...durationOptions(), ['0s', t`Never`]];
  formDialog(t`Renew the token of ${fullName(user)}`, [
    ['ttl', t`New token expires`, '', { options: lifetimes }],
    ['overlap', t`Keep the current token valid`, t`Allow enough time to replace it everywhere.`, { options: overlaps }],
  ], t`Renew`, async ({ ttl, overlap }) => {
    const { token } = await requestFor(user, (path) => post(`${path}/renew`, { ttl: ttl || undefined, overlap }));
    refresh();
    return shownOnce(t`Copy the API token for ${fullName(user)} now.`, token);
  }, { danger: true });
}

/** @param {Api.User} user @param {Action} refresh */
function deleteUser(user, refresh) {
  /** @type {FieldSpec} */
  const revoke = ['revoke_tokens', t`Also revoke what this user created`,
    t`Deletes the user’s callers and webhooks, and revokes the user’s registration tokens.`, { type: 'checkbox' }];
  const consequence = t`The user’s API token stops working immediately.`;
  confirmDialog(t`Delete user ${fullName(user)}?`, consequence, t`Delete`, async (values) => {
    const issued = await requestFor(user, (path) => remove(path, values));
    await refresh();
    const stillValid = /** @type {[label: string, names: string[]][]} */ ([
      ...(values.revoke_tokens ? [] : [
        [t`Callers`, issued.callers],
        [t`Registration tokens`, issued.registration_tokens],
        [t`Webhooks`, issued.webhooks],
      ]),
      [t`Users`, issued.users],
    ]).filter(([, names]) => names.length);
    return stillValid.length > 0 && [
      el('p', {}, t`The user was deleted. These credentials that the user issued still work:`),
      facts(stillValid.map(([label, names]) => [label, names.join(', ')])),
    ];
  }, { fields: [revoke] });
}
