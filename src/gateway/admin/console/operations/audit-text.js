// Turns an audit log entry into a sentence. Actions have the form `NOUN.VERB`, such as `agents.revoke`.

import { t } from '../i18n.js';

// For each category of action: its label, and the phrase for an object with and without a name.
/** @type {Record<string, (name: string) => string[]>} */
const NOUNS = {
  agents: (name) => [t`Agents`, t`agent ${name}`, t`an agent`],
  callers: (name) => [t`Callers`, t`caller ${name}`, t`a caller`],
  ca: () => [t`Certificate authority`, t`the CA`, t`the CA`],
  config: (name) => [t`Configuration`, t`the configuration of ${name}`, t`a configuration`],
  customers: (name) => [t`Customers`, t`customer ${name}`, t`a customer`],
  gateways: (name) => [t`Gateways`, t`gateway ${name}`, t`gateways`],
  groups: (name) => [t`Groups`, t`group ${name}`, t`a group`],
  notifications: (name) => [t`Notifications`, t`receiver ${name}`, t`a notification receiver`],
  'operator-key': (name) => [t`Operator keys`, t`operator key ${name}`, t`an operator key`],
  tokens: (name) => [t`Registration tokens`, t`registration token ${name}`, t`a registration token`],
  resources: (name) => [t`Resources`, t`resource ${name}`, t`a resource`],
  secrets: (name) => [t`Secrets`, t`secret ${name}`, t`a secret`],
  sessions: (name) => [t`Sessions`, t`session ${name}`, t`a session`],
  updates: (name) => [t`Updates`, t`the agents' version to ${name}`, t`a hold on updates`],
  users: (name) => [t`Users`, t`user ${name}`, t`a user`],
  webhooks: (name) => [t`Webhooks`, t`webhook ${name}`, t`a webhook`],
};

// For each verb or whole action: its past tense, and the infinitive for a failed attempt. `it` is the object.
/** @type {Record<string, (it: string) => string[]>} */
const VERBS = {
  add: (it) => [t`added ${it}`, t`add ${it}`],
  apply: () => [t`applied a declarative setup`, t`apply a declarative setup`],
  approve: (it) => [t`approved ${it}`, t`approve ${it}`],
  'clear-clone': (it) => [t`cleared the clone flag of ${it}`, t`clear the clone flag of ${it}`],
  create: (it) => [t`created ${it}`, t`create ${it}`],
  delete: (it) => [t`deleted ${it}`, t`delete ${it}`],
  enroll: (it) => [t`enrolled ${it}`, t`enroll ${it}`],
  get: (it) => [t`viewed ${it}`, t`view ${it}`],
  leave: () => [t`left its group`, t`leave its group`],
  list: (it) => [t`viewed ${it}`, t`view ${it}`],
  rebalance: (it) => [t`rebalanced ${it}`, t`rebalance ${it}`],
  recover: (it) => [t`recovered ${it}`, t`recover ${it}`],
  remove: (it) => [t`removed ${it} from its group`, t`remove ${it} from its group`],
  renew: (it) => [t`renewed the token of ${it}`, t`renew the token of ${it}`],
  'reset-token': (it) => [t`reset the token of ${it}`, t`reset the token of ${it}`],
  restore: (it) => [t`restored ${it}`, t`restore ${it}`],
  revoke: (it) => [t`revoked ${it}`, t`revoke ${it}`],
  rollback: (it) => [t`rolled back ${it}`, t`roll back ${it}`],
  rotate: (it) => [t`rotated the token of ${it}`, t`rotate the token of ${it}`],
  set: (it) => [t`set ${it}`, t`set ${it}`],
  'sign-in': () => [t`signed in`, t`sign in`],
  'sign-out': () => [t`signed out`, t`sign out`],
  terminate: (it) => [t`terminated ${it}`, t`terminate ${it}`],
  test: (it) => [t`tested ${it}`, t`test ${it}`],
  update: (it) => [t`updated ${it}`, t`update ${it}`],
  whoami: () => [t`used the API`, t`use the API`],
  write: (it) => [t`changed ${it}`, t`change ${it}`],
  'agents.renew': () => [t`asked to renew its certificate`, t`renew its certificate`],
  'ca.begin-rotation': () => [t`began a CA rotation`, t`begin a CA rotation`],
  'ca.finish-rotation': () => [t`finished a CA rotation`, t`finish a CA rotation`],
  'config.recover': (it) => [t`recovered ${it}`, t`recover ${it}`],
  'config.set': (it) => [t`changed ${it}`, t`change ${it}`],
  'operator-key.drop-others': (it) => [t`removed all keys except ${it}`, t`remove all keys except ${it}`],
  'webhooks.rotate': (it) => [t`rotated the secret of ${it}`, t`rotate the secret of ${it}`],
};

// Like VERBS, for actions whose subject is a name followed by a value.
/** @type {Record<string, (name: string, value: string) => string[]>} */
const ACTIONS_WITH_VALUE = {
  'agents.set-admin-state': (agent, state) => [t`set agent ${agent} to ${state}`, t`set agent ${agent} to ${state}`],
  'agents.set-tier': (agent, tier) => [t`moved agent ${agent} to tier ${tier}`, t`move agent ${agent} to tier ${tier}`],
  'agents.set-weight': (agent, weight) =>
    [t`set the weight of agent ${agent} to ${weight}`, t`set the weight of agent ${agent} to ${weight}`],
  'agents.upgrade': (agent, version) => [t`updated agent ${agent} to ${version}`, t`update agent ${agent} to ${version}`],
  'groups.bootstrap': (group) => [t`started group ${group}`, t`start group ${group}`],
  'groups.start-epoch': (group, epoch) => [t`started ${epoch} of group ${group}`, t`start ${epoch} of group ${group}`],
  'resources.create': (name, target) => (target
    ? [t`created resource ${name} with target ${target}`, t`create resource ${name} with target ${target}`]
    : VERBS.create(t`resource ${name}`)),
  'retention.purge': (count, records) => VERBS.delete(`${count} ${records}`),
  'tokens.create': (group) => VERBS.create(t`a registration token for ${group}`),
  'tokens.rotate': (group) =>
    [t`rotated the registration tokens of ${group}`, t`rotate the registration tokens of ${group}`],
  'users.create': (user, role) => VERBS.create(t`user ${user} with the role ${role}`),
  'webhooks.retry-delivery': (webhook) =>
    [t`retried a delivery to webhook ${webhook}`, t`retry a delivery to webhook ${webhook}`],
};

// What the gateway noticed about an agent. The outcome of these entries is an explanation, and not an error.
/** @type {Record<string, (it: string) => string>} */
const OBSERVATIONS = {
  'agents.adopt': (it) => t`restored ${it} to the store`,
  'agents.adopt-certificate': (it) => t`accepted a newer certificate from ${it}`,
  'agents.clone-detected': (it) => t`detected a second copy of ${it}`,
  'agents.relearn-revocation': (it) => t`restored the revocation of ${it}`,
  'agents.renew-late': (it) => t`renewed the expired certificate of ${it}`,
  'agents.restore-detected': (it) => t`detected that ${it} was restored from a backup`,
  'agents.sweep': (it) => t`revoked ${it}, which stayed offline`,
  'groups.adopt': (it) => t`restored the group of ${it} to the store`,
};

// The color and label of each result.
/** @type {Record<string, Badge>} */
const RESULTS = {
  ok: ['good', t`Succeeded`],
  observed: ['info', t`Notice`],
  'awaiting approval': ['warn', t`Awaiting approval`],
  'the outcome has not been recorded': ['warn', t`Unconfirmed`],
  'permission denied': ['bad', t`Denied`],
  'token expired': ['bad', t`Token expired`],
  failed: ['bad', t`Failed`],
};

// Returns [category, label] for each category of action.
export const actionCategories = () => Object.entries(NOUNS).map(([category, noun]) => [category, noun('')[0]]);

// Returns an entry's `actor`, the `predicate` that completes the sentence, and its `result` as [color, label].
/** @param {Api.AuditEntry} entry */
export function describeEntry(entry) {
  const { action, outcome } = entry;
  /** @type {string} */
  const result = (OBSERVATIONS[action] && 'observed') || (Object.hasOwn(RESULTS, outcome) && outcome) || 'failed';
  const [done, attempted] = phrases(entry);
  const failure = result === 'permission denied' ? t`was not allowed to ${attempted}` : t`failed to ${attempted}`;
  const predicate = RESULTS[result][0] === 'bad' ? failure : done;
  return { actor: withNames(entry.actor, entry.names), predicate, result: RESULTS[result] };
}

/** @param {Api.AuditEntry} entry */
function phrases({ action, subject: raw, names }) {
  const [category, verb] = action.split('.');
  const subject = withNames(raw, names);
  const [name, ...value] = subject.split(' ');
  if (subject && ACTIONS_WITH_VALUE[action]) return ACTIONS_WITH_VALUE[action](name, value.join(' '));
  const noun = NOUNS[action === 'groups.adopt' ? 'agents' : category];
  const object = noun?.(subject)[subject ? 1 : 2];
  if (OBSERVATIONS[action]) return [OBSERVATIONS[action](object)];
  const known = VERBS[action] ?? VERBS[verb];
  if (known && object) return known(object);
  const call = subject ? t`${action} on ${subject}` : action;
  return [t`ran ${call}`, t`run ${call}`];
}

// Replaces IDs with names. Where the name already follows the ID, as in `agt-0k3v9m2xqd db-1`, it appears once.
/** @param {string} text @param {Api.AuditEntry['names']} names */
function withNames(text, names) {
  /** @param {string} word */
  const nameOf = (word) => word.replace(/^(agt|cus|grp)-[a-z0-9]+/, (id) => names[id] ?? id);
  return text.split(' ').filter((word, at, words) => at === 0 || word !== nameOf(words[at - 1])).map(nameOf).join(' ');
}
