// The registration tokens page.

import { encodePath, post, remove } from '../api.js';
import { creation, durationOptions, shownOnce } from './credentials.js';
import { confirmDialog, copyableText, formDialog } from '../ui/dialog.js';
import { actionButton, colorBadge, el, relativeTime, table } from '../dom.js';
import { filterBar } from '../ui/forms.js';
import { card, emptyState, pageHeader, richText, tabPanels, toast } from '../ui/layout.js';
import { menu } from '../ui/menu.js';
import { pagedList } from '../ui/paged-list.js';
import { href, query } from '../router.js';
import { groupOptions, qualifiedName } from './scopes.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

// The color and label of each state.
/** @type {Record<Api.TokenState, Badge>} */
const STATES = {
  active: ['good', t`Active`],
  expired: ['bad', t`Expired`],
  exhausted: ['neutral', t`Used up`],
  rotated: ['neutral', t`Rotated`],
  revoked: ['neutral', t`Revoked`],
};

// Shows the page.
export async function show() {
  const groups = await groupOptions();
  /** @param {PageQuery} query */
  const parameters = ({ group, state }) => ({ group, state });
  /** @type {PagedList} */
  const list = pagedList('tokens', parameters, ({ tokens }, isFiltered) => table(t`Registration tokens`, [
    [t`Token`, (token) => [el('code', {}, token.id), el('div', { class: 'soft' }, describeOptions(token))]],
    [t`State`, (token) => colorBadge(...STATES[token.state])],
    [t`Group`, ({ customer, group }) =>
      el('a', { href: href('groups', qualifiedName(customer, group)) }, qualifiedName(customer, group))],
    [t`Uses`, ({ uses, max_uses: max }) => (max ? t`${uses} of ${max}` : t`${uses}, no limit`)],
    [t`Expiration`, (token) => ['active', 'expired'].includes(token.state) && relativeTime(token.expire_time)],
    [t`Created`, creation],
    can('admin') && [t`Actions`, (token) => menu(token.id, [
      token.state === 'active' && { label: t`Revoke`, danger: true, onSelect: () => revokeToken(token, list.refresh) },
    ]), 'actions'],
  ], tokens, isFiltered ? t`No tokens match the filters.` : emptyState(t`No registration tokens yet`,
    groups.length ? t`An agent needs one to enroll in a group.` : t`Create a group first.`)));
  const states = Object.entries(STATES).map(([state, [, label]]) => [state, label]);
  return [
    pageHeader(t`Registration tokens`, {
      description: t`An agent uses a token once, to enroll. Enrolled agents keep working after their token expires.`,
      actions: can('admin') && groups.length > 0 && [
        actionButton(t`Rotate tokens`, () => rotateTokens(groups, list.refresh), { kind: 'quiet danger' }),
        actionButton(t`Create token`, () => createToken(groups, list.refresh), { kind: 'primary' }),
      ],
    }),
    card('', filterBar([
      ['group', t`Group`, { options: [['', t`All groups`], ...groups] }],
      ['state', t`State`, { options: [['', t`Any state`], ...states] }],
    ], list.restart), list),
  ];
}

/** @param {Api.Token} token */
const describeOptions = (token) => [
  token.require_approval && t`Needs approval`, token.ephemeral && t`Ephemeral`, token.allow_relay && t`Relay allowed`,
].filter(Boolean).join(' · ');

/** @param {string[][]} groups @returns {FieldSpec} */
const groupField = (groups) =>
  ['group', t`Group`, '', { options: [['', t`Select a group`], ...groups], value: query().group, required: true }];

/** @param {string[][]} groups @param {Action} refresh */
function createToken(groups, refresh) {
  const checkbox = { type: 'checkbox' };
  const dialog = formDialog(t`Create registration token`, [
    groupField(groups),
    ['ttl', t`Expires`, '', { options: [['', t`Gateway’s default`], ...durationOptions()] }],
    ['max_uses', t`Maximum uses`, t`Leave blank for no limit.`, { type: 'number', min: 1, max: 2 ** 31 - 1 }],
    ['require_approval', t`Require approval`, t`An admin must approve each agent.`, checkbox],
    ['ephemeral', t`Ephemeral agents`, t`Agents that stay offline are revoked automatically.`, checkbox],
    ['allow_relay', t`Allow relay`, t`Agents that cannot reach their peers join without approval.`, checkbox],
  ], t`Create`, async (values) => {
    const request = { ...values, ttl: values.ttl || undefined, max_uses: Number(values.max_uses) };
    const { token, install } = await post('tokens', request);
    refresh();
    dialog.classList.add('wide');
    const platforms = /** @type {[Exclude<keyof Api.InstallCommands, 'gateway_url'>, string][]} */ (
      Object.entries({ linux: 'Linux', docker: 'Docker', helm: 'Helm', windows: 'Windows' }));
    /** @param {Api.InstallCommand} command */
    const command = ({ instructions, command: text }) => [el('p', {}, richText(instructions)), copyableText(text)];
    return [
      shownOnce(t`Copy the token or an install command now.`, token),
      tabPanels(t`Platform`, platforms.map(([key, label]) => [label, () => command(install[key])])),
    ];
  });
}

/** @param {string[][]} groups @param {Action} refresh */
function rotateTokens(groups, refresh) {
  const consequence = t`Every registration token of the group stops working. Enrolled agents are not affected.`;
  confirmDialog(t`Rotate a group’s tokens?`, consequence, t`Rotate`, async ({ group }) => {
    await post(encodePath('groups', group, 'tokens', 'rotate'), {});
    toast(t`Rotated the group’s tokens.`);
    await refresh();
  }, { fields: [groupField(groups)] });
}

/** @param {Api.Token} token @param {Action} refresh */
function revokeToken({ id }, refresh) {
  const consequence = t`No more agents can enroll with it. Enrolled agents are not affected.`;
  confirmDialog(t`Revoke token ${id}?`, consequence, t`Revoke`, async () => {
    await remove(encodePath('tokens', id));
    await refresh();
  });
}
