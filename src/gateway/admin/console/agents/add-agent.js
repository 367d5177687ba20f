// The dialog that creates a registration token, shows the install commands, and reports each agent that enrolls.

import { approveAgent, needsApproval, revokeAgent } from './agent-actions.js';
import { encodePath, get, post } from '../api.js';
import { copyableText, formDialog } from '../ui/dialog.js';
import { actionButton, el, stateBadge, table } from '../dom.js';
import { conditional, disclosure, followConditions, radioGroup } from '../ui/form-parts.js';
import { FieldError, field } from '../ui/forms.js';
import { callout, download, richText, tabPanels } from '../ui/layout.js';
import { liveView } from '../live.js';
import { fingerprintOf, generateSiteKey, publicKeyOf, sealingProblem } from '../secrets/seal.js';
import { pinKey, pinStatus } from '../secrets/site-key-pins.js';
import { t } from '../i18n.js';

/** @type {[Exclude<keyof Api.InstallCommands, 'gateway_url'>, string][]} */
const PLATFORMS = [['linux', 'Linux'], ['docker', 'Docker'], ['helm', 'Helm'], ['windows', 'Windows']];

// Opens the dialog. `replaced` is an agent to offer for revocation once a new one has enrolled.
/** @param {Api.Group} group @param {AgentInGroup} [replaced] */
export async function addAgent(group, replaced) {
  const [{ agents }, fingerprints, cryptoProblem] = await Promise.all([
    get('agents', { group: group.id, exclude_revoked: true }), knownFingerprints(group), sealingProblem(),
  ]);
  const count = replaced ? 1 : Math.max(1, group.expected_agents - agents.length);
  // An earlier dialog may have generated a key that no agent reports yet.
  const hasKey = fingerprints.length > 0 || pinStatus(group, '') !== 'unconfirmed';
  const title = replaced ? t`Replace agent ${replaced.name}` : t`Add agent`;
  const dialog = formDialog(title, [
    replaced && el('p', {}, t`Install a new agent first, then revoke the old one. The group keeps its configuration.`),
    ['max_uses', t`Number of agents`, t`Run one agent per host. Three agents keep quorum if one fails.`,
      { type: 'number', min: 1, max: 1000, value: count, required: true }],
    ...siteKeyFields({ hasKey, isFirst: !agents.length, cryptoProblem }),
    tokenOptions(),
  ], t`Create install command`, async ({ key_source: source, site_key: typed, max_uses: uses, ttl, ...options }) => {
    const siteKey = source === 'new' ? generateSiteKey() : typed?.trim();
    if (source === 'existing') await verifySiteKey(siteKey, fingerprints);
    const request = { ...options, group: group.id, max_uses: Number(uses), ttl: ttl || undefined };
    const { info, install } = await post('tokens', { ...request, site_key_placeholder: Boolean(siteKey) });
    if (siteKey) pinKey(group, await publicKeyOf(siteKey));
    dialog.classList.add('wide');
    return [
      source === 'new' && newKeyNotice(group, siteKey),
      installCommands(info, install, siteKey),
      el('h3', {}, t`New agents`),
      newAgents(group, agents, replaced),
    ];
  });
  followConditions(/** @type {HTMLFormElement} */ (dialog.querySelector('form')));
}

// The fingerprints of the site keys that the group's agents and secrets use.
/** @param {Api.Group} group */
async function knownFingerprints(group) {
  // The list is unavailable while no agent is connected, which is a common reason to add one.
  const list = await get(encodePath('groups', group.id, 'secrets')).catch(() => ({ secrets: [], site_keys: [] }));
  const loaded = list.site_keys.map((key) => fingerprintOf(key.public_key).catch(() => ''));
  return [...await Promise.all(loaded), ...list.secrets.map((secret) => secret.site_key_fingerprint)].filter(Boolean);
}

/** @param {{hasKey: boolean, isFirst: boolean, cryptoProblem: string}} options */
function siteKeyFields({ hasKey, isFirst, cryptoProblem }) {
  if (cryptoProblem) return [callout('info', t`The command will not install a site key.`, ' ', cryptoProblem)];
  return [
    radioGroup('key_source', t`Site key`, [
      ['new', t`Generate a new key`, hasKey
        ? t`This group already has a key. A new one cannot decrypt the existing secrets.`
        : t`Agents use it to decrypt secrets, such as database passwords. It is not sent to the gateway.`],
      ['existing', t`Use an existing key`, t`All agents in a group need the same key.`],
      ['none', t`No key`, t`The agent cannot use secrets that are stored in Warren.`],
    ], (hasKey && 'existing') || (isFirst ? 'new' : 'none')),
    conditional((values) => values.key_source === 'existing', field('site_key', t`Existing site key`,
      t`Starts with wsk_. This page inserts it into the command and does not send it to the gateway.`,
      { type: 'password', required: true })),
  ];
}

function tokenOptions() {
  const lifetimes = [['', t`Gateway default`], ['3600s', t`1 hour`], ['86400s', t`1 day`], ['604800s', t`7 days`]];
  const checkbox = { type: 'checkbox' };
  return disclosure(t`Token options`, [
    field('ttl', t`Expires after`, '', { options: lifetimes }),
    field('require_approval', t`Require approval`, t`An admin must approve each agent before it joins.`, checkbox),
    field('allow_relay', t`Allow relay`, t`For agents that cannot reach each other, as in Docker.`, checkbox),
    field('ephemeral', t`Ephemeral`, t`Revoke agents automatically when they stay offline.`, checkbox),
  ]);
}

/** @param {string} siteKey @param {string[]} fingerprints */
async function verifySiteKey(siteKey, fingerprints) {
  // The key becomes part of a shell command, so it must not contain special characters.
  if (!/^wsk_[\w-]{43}$/.test(siteKey)) {
    throw new FieldError('site_key', t`A site key is wsk_ followed by 43 characters.`);
  }
  if (fingerprints.length && !fingerprints.includes(await fingerprintOf(await publicKeyOf(siteKey)))) {
    throw new FieldError('site_key', t`This is not the key that the group’s agents and secrets use.`);
  }
}

/** @param {Api.Group} group @param {string} siteKey */
function newKeyNotice(group, siteKey) {
  return callout('warn', el('div', { class: 'parts' },
    el('p', {}, el('strong', {}, t`Save the site key.`), ' ',
      t`You need it to add agents later, and Warren cannot recover it.`),
    actionButton(t`Download site key`, () => download(`${group.name}-site.key`, `${siteKey}\n`))));
}

/** @param {Api.Token} info @param {Api.InstallCommands} install @param {string} siteKey */
function installCommands(info, install, siteKey) {
  const expires = new Date(/** @type {string} */ (info.expire_time)).toLocaleString();
  return [
    tabPanels(t`Platform`, PLATFORMS.map(([platform, name]) => [name, () => [
      el('p', {}, install[platform].instructions),
      el('div', { class: 'install-command' },
        copyableText(install[platform].command.replace('<SITE_KEY>', siteKey), t`install command`)),
    ]])),
    el('p', { class: 'soft' }, info.max_uses === 1
      ? t`The command can enroll one agent until ${expires}. It will not be shown again.`
      : t`The command can enroll ${info.max_uses} agents until ${expires}. It will not be shown again.`),
  ];
}

/** @param {Api.Group} group @param {Api.Agent[]} earlier @param {AgentInGroup} [replaced] */
function newAgents(group, earlier, replaced) {
  /** @type {View} */
  const view = liveView((read) => read('agents', { group: group.id, exclude_revoked: true }), ({ agents }) => {
    const added = agents.filter((agent) => !earlier.some(({ id }) => id === agent.id));
    const canRevoke = replaced && agents.some(({ id }) => id === replaced.id) && added.length > 0;
    return [
      table(t`New agents`, [
        [t`Name`, (agent) => agent.name],
        [t`Status`, (agent) => [stateBadge(agent.status), agent.conditions.slice(0, 1).map(
          ({ message }) => el('div', { class: 'soft' }, richText(message)),
        )]],
        [t`Version`, (agent) => agent.version],
        [t`Actions`, (agent) => needsApproval(agent)
          && actionButton(t`Approve`, () => approveAgent(agent, view.refresh), { subject: agent.name }), 'actions'],
      ], added, t`Waiting for an agent to connect…`),
      el('div', { class: 'row' }, canRevoke
        && actionButton(t`Revoke ${replaced.name}`, () => revokeAgent(replaced, view.refresh), { kind: 'danger' })),
    ];
  });
  view.className = 'parts';
  view.ariaLive = 'polite';
  return view;
}
