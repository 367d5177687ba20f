// The table of groups that the overview and the group list share, and the dialog that creates a group.

import { post } from '../api.js';
import { actionButton, el, serviceBadge, table } from '../dom.js';
import { emptyState } from '../ui/layout.js';
import { formatThroughput, sparkline, throughput } from '../ui/rates.js';
import { go, href } from '../router.js';
import { customerOptions, qualifiedName } from '../access/scopes.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

// Returns `GROUP` or `CUSTOMER/GROUP`.
/** @param {Api.Group} group */
export const groupName = ({ customer, name }) => qualifiedName(customer, name);

// `activities` are the groups of an overview response. With `hasDetails`, the table says why a group is unhealthy.
/** @param {Api.GroupActivity[]} activities @param {Child} [empty] */
export function groupTable(activities, empty, { hasDetails = false } = {}) {
  const rows = activities.map(({ group, ...activity }) => ({ ...group, ...activity }));
  return table(t`Groups`, [
    [t`Group`, (group) => [
      el('a', { href: href('groups', group.id) }, groupName(group)), el('div', { class: 'soft' }, group.display_name),
    ]],
    [t`Status`, ({ state, severity, message }) =>
      [serviceBadge({ state, severity }),
         hasDetails && state !== 'healthy' && el('div', { class: 'soft' }, message)]],
    [t`Agents`, ({ online_agents: online, agents }) =>
      el('span', { class: online < agents ? 'nowrap shortfall' : 'nowrap' },
        agents ? t`${online}/${agents} online` : t`None`)],
    [t`Sessions`, ({ rates }) => rates.sessions, 'number'],
    [t`Throughput`, ({ rates, sparkline: values }) =>
      el('div', { class: 'trend' }, formatThroughput(throughput(rates)), sparkline(values)), 'number'],
  ], rows, empty);
}

// What to show before the first group exists.
export const noGroups = () => emptyState(t`No groups yet`,
  t`A group is the set of agents at one site. Create a group, add an agent to it, and then add the services to reach.`);

// The button that creates a group, if the user may. Without an `owner`, the dialog offers a choice of customers.
/** @param {string} [owner] */
export const createGroupButton = (owner, kind = 'primary') =>
  can('admin', 'customer') && actionButton(t`Create group`, () => createGroup(owner), { kind });

/** @param {string} [owner] */
async function createGroup(owner) {
  const [{ formDialog }, { expectedAgentsField }, customers] =
    await Promise.all([import('../ui/dialog.js'), import('../ui/metadata.js'), owner ? [] : customerOptions()]);
  formDialog(t`Create group`, [
    ['name', t`Name`, t`Lowercase letters, digits, hyphens, underscores and periods. For example, site-1`,
      { required: true }],
    customers.length > 0 &&
      ['customer', t`Customer`, '', { options: [['', t`None (your own organization)`], ...customers] }],
    ['display_name', t`Display name`],
    expectedAgentsField(),
  ], t`Create`, async (values) => {
    const customer = values.customer || owner;
    const { id } = await post('groups', { ...values, customer, expected_agents: Number(values.expected_agents) });
    go('groups', id);
  });
}
