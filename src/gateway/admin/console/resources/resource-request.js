// Converts between the resource form's values and the API's resources. All values are strings, except for checkboxes.

/** @typedef {Api.PasswordAuth & Api.BearerAuth & Api.HeaderAuth & Api.OAuthClientCredentials} Credentials */

// The types whose settings are an account that agents log in with.
export const LOGIN_TYPES = ['postgres', 'mysql', 'sqlserver', 'ldap'];
// The types that refer to an entry in the agents' config files, and have no target.
export const LOCAL_TYPES = ['folder', 'commands'];

// Fields that the API replaces together.
const COUPLED_FIELDS = [['target', 'fallback_targets'], ['callers', 'allowed_networks']];

// Splits a list that is separated by commas or whitespace.
/** @param {string} text */
export const splitList = (text) => text.split(/[\s,]+/).filter(Boolean);

/** @param {string} name */
const secretRef = (name) => (name ? { secret: name } : undefined);

// Whether the resource uses the site's credentials, files or commands, so that callers always need a token.
/** @param {FormValues} values */
export function alwaysNeedsToken(values) {
  if (values.type !== 'http') return values.type !== 'tcp';
  return Boolean(values.auth || values.client_certificate || (values.tls === 'verify' && values.tls_ca));
}

// Returns the form's values for a resource. For a new one, pass only its `type`.
/** @param {ResourceDraft} resource @returns {FormValues} */
export function initialValues(resource) {
  /** @type {TypeSettings} */
  const settings = /** @type {SettingsByType} */ (resource)[resource.type] ?? {};
  /** @type {[method?: string, credentials?: Credentials]} */
  const [auth = '', credentials = settings] = Object.entries(settings.auth ?? {})[0] ?? [];
  const secret = credentials.password ?? credentials.token ?? credentials.value ?? credentials.client_secret;
  // The lists are optional only in requests.
  const selector = /** @type {Required<Api.AgentSelector> | undefined} */ (resource.agents);
  const values = {
    type: resource.type,
    name: resource.name,
    display_name: resource.display_name,
    description: resource.description,
    target: resource.target,
    fallback_targets: resource.fallback_targets?.join(', '),
    entry: settings.name,
    auth,
    user: credentials.user,
    secret: secret?.secret,
    header: auth === 'header' ? credentials.name : '',
    token_url: credentials.token_url,
    client_id: credentials.client_id,
    scopes: credentials.scopes?.join(' '),
    database: settings.database,
    tls: settings.tls?.mode ?? (settings.tls?.ca || settings.tls?.pin ? 'verify' : ''),
    tls_ca: settings.tls?.ca?.secret,
    tls_pin: settings.tls?.pin,
    host: settings.host,
    preserve_host: Boolean(settings.preserve_host),
    allowed_origins: settings.allowed_origins?.join(', '),
    client_certificate: settings.client_certificate?.secret,
    callers: resource.callers,
    allowed_networks: resource.allowed_networks?.join(', '),
    listen: resource.listen,
    policy: resource.policy ?? (resource.type === 'folder' ? 'active_standby' : 'p2c'),
    agent_names: selector?.names.join(', '),
    agent_labels: selector?.labels.join(', '),
    health_check_off: Boolean(resource.health_check?.disabled),
    health_check_interval: resource.health_check?.interval?.replace('s', ''),
    health_check_path: resource.health_check?.path,
    health_check_status: resource.health_check?.status,
    health_check_send: resource.health_check?.send,
    health_check_expect: resource.health_check?.expect,
    health_check_writable: Boolean(resource.health_check?.writable),
    max_sessions: resource.max_sessions?.toString(),
    bandwidth: resource.bandwidth,
    proxy_protocol: Boolean(resource.proxy_protocol),
  };
  if (alwaysNeedsToken(values) && values.callers !== 'networks') values.callers = 'token';
  return Object.fromEntries(Object.entries(values).map(([name, value]) => [name, value ?? '']));
}

// Returns `initial` with the values that the user changed, trimmed. A text input drops line breaks, which is no change.
/** @param {FormValues} initial @param {FormValues} entered */
export function applyEdits(initial, entered) {
  const edits = Object.entries(entered).filter(([name, value]) => value !== initial[name]?.replace?.(/[\r\n]/g, ''));
  return { ...initial, ...Object.fromEntries(edits.map(([name, value]) => [name, value.trim?.() ?? value])) };
}

// Returns the request that creates a resource.
/** @param {FormValues} values */
export const createRequest = (values) => ({ name: values.name, type: values.type, ...changedFields(values, {}) });

// Returns the request that updates `resource`. It has only the fields that the user changed.
/** @param {FormValues} values @param {Partial<Api.Resource>} resource */
export const updateRequest = (values, resource) => changedFields(values, resource);

/** @param {FormValues} values @param {Partial<Api.Resource>} resource */
function changedFields(values, resource) {
  const initial = initialValues({ type: values.type, ...resource });
  const [before, after] = [initial, values].map((version) => apiFields(version, resource));
  const changed = Object.keys(after).filter((name) => JSON.stringify(before[name]) !== JSON.stringify(after[name]));
  // The form shows `token` for several equivalent settings. Once they differ, the API needs the user's choice.
  if (!resource.name || alwaysNeedsToken(initial) !== alwaysNeedsToken(values)) changed.push('callers');
  const coupled = COUPLED_FIELDS.filter((names) => names.some((name) => changed.includes(name)));
  return Object.fromEntries([...changed, ...coupled.flat()].map((name) => [name, after[name]]));
}

// The API replaces nested objects as a whole, so each starts as a copy that keeps what the form does not show.
/** @param {FormValues} values @param {Partial<Api.Resource>} resource @returns {Record<string, unknown>} */
function apiFields(values, resource) {
  const type = /** @type {Api.ResourceType} */ (values.type);
  return {
    display_name: values.display_name,
    description: values.description,
    target: values.target,
    fallback_targets: splitList(values.fallback_targets),
    callers: values.callers,
    allowed_networks: values.callers === 'networks' ? splitList(values.allowed_networks) : undefined,
    listen: values.listen,
    policy: values.policy,
    agents: { ...resource.agents, names: splitList(values.agent_names), labels: splitList(values.agent_labels) },
    health_check: values.health_check_off ? { disabled: true } : healthCheck(values),
    max_sessions: Number(values.max_sessions),
    bandwidth: values.bandwidth || 'none',
    proxy_protocol: values.proxy_protocol,
    ...(type === 'tcp' ? {} : { [type]: { ...resource[type], ...typeSettings(values) } }),
  };
}

/** @param {FormValues} values */
function healthCheck(values) {
  const settings = {
    interval: values.health_check_interval && `${values.health_check_interval}s`,
    path: values.health_check_path,
    status: values.health_check_status,
    send: values.health_check_send,
    expect: values.health_check_expect,
    writable: values.health_check_writable,
  };
  return Object.fromEntries(Object.entries(settings).filter(([, value]) => value));
}

/** @param {FormValues} values */
function typeSettings(values) {
  if (LOCAL_TYPES.includes(values.type)) return { name: values.entry };
  const trust = values.tls === 'verify' ? { ca: secretRef(values.tls_ca), pin: values.tls_pin || undefined } : {};
  const tls = values.tls ? { mode: values.tls, ...trust } : undefined;
  const secret = secretRef(values.secret);
  if (values.type !== 'http') {
    return { user: values.user, password: secret, database: values.database || undefined, tls };
  }
  /** @type {Record<string, Credentials>} */
  const credentials = {
    basic: { user: values.user, password: secret },
    ntlm: { user: values.user, password: secret },
    bearer: { token: secret },
    header: { name: values.header, value: secret },
    oauth: {
      token_url: values.token_url,
      client_id: values.client_id,
      client_secret: secret,
      scopes: values.scopes.split(' ').filter(Boolean),
    },
  };
  return {
    tls,
    host: (!values.preserve_host && values.host) || undefined,
    preserve_host: values.preserve_host || undefined,
    allowed_origins: splitList(values.allowed_origins),
    client_certificate: secretRef(values.client_certificate),
    auth: values.auth ? { [values.auth]: credentials[values.auth] } : undefined,
  };
}
