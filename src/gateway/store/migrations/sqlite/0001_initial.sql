-- Columns that end in _s or _ms hold seconds or milliseconds since the Unix epoch. `labels` is a JSON object.
-- `sort_key` is CUSTOMER,GROUP,NAME, with the parts that apply. It orders lists and resolves qualified names.
-- Keep in sync with ../postgres/0001_initial.sql.

CREATE TABLE settings (
    key TEXT NOT NULL PRIMARY KEY,
    value TEXT NOT NULL
) STRICT;

-- Customers and groups are soft-deleted: agents refer to them, and IDs are never reused.
CREATE TABLE customers (
    id TEXT NOT NULL PRIMARY KEY,
    name TEXT NOT NULL,
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    -- The customer's own limits, as a JSON object.
    quotas TEXT NOT NULL DEFAULT '{}',
    created_s INTEGER NOT NULL,
    deleted_s INTEGER
) STRICT;
CREATE UNIQUE INDEX customers_by_name ON customers (name) WHERE deleted_s IS NULL;
CREATE UNIQUE INDEX customers_by_external_id ON customers (external_id) WHERE deleted_s IS NULL AND external_id <> '';

CREATE TABLE groups (
    id TEXT NOT NULL PRIMARY KEY,
    sort_key TEXT NOT NULL,
    name TEXT NOT NULL,
    customer TEXT REFERENCES customers (id),
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    -- 0 if it is not set.
    expected_agents INTEGER NOT NULL DEFAULT 0,
    created_s INTEGER NOT NULL,
    deleted_s INTEGER,
    -- 1 if a restored store had forgotten the group, and recreated it from an agent's certificate.
    adopted INTEGER NOT NULL DEFAULT 0,
    -- Incremented to invalidate all of the group's registration tokens.
    generation INTEGER NOT NULL DEFAULT 1,
    -- The Kubernetes ServiceAccounts whose pods may enroll, as JSON. Empty if there are none.
    service_accounts TEXT NOT NULL DEFAULT ''
) STRICT;
CREATE UNIQUE INDEX groups_by_name ON groups (coalesce(customer, ''), name) WHERE deleted_s IS NULL;
CREATE UNIQUE INDEX groups_by_sort_key ON groups (sort_key) WHERE deleted_s IS NULL;
CREATE INDEX groups_by_customer ON groups (customer);
CREATE INDEX groups_by_unqualified_name ON groups (name, sort_key) WHERE deleted_s IS NULL;
CREATE UNIQUE INDEX groups_by_external_id ON groups (external_id, coalesce(customer, ''))
    WHERE deleted_s IS NULL AND external_id <> '';

-- Each customer's traffic per day. `day` counts the days since the Unix epoch, in UTC.
CREATE TABLE daily_usage (
    customer TEXT NOT NULL,
    day INTEGER NOT NULL,
    sessions INTEGER NOT NULL,
    failed_sessions INTEGER NOT NULL,
    bytes_to_target INTEGER NOT NULL,
    bytes_to_caller INTEGER NOT NULL,
    PRIMARY KEY (customer, day)
) STRICT;
CREATE INDEX daily_usage_by_day ON daily_usage (day);

-- Registration tokens.
CREATE TABLE tokens (
    id TEXT NOT NULL PRIMARY KEY,
    group_id TEXT NOT NULL REFERENCES groups (id),
    customer TEXT REFERENCES customers (id),
    created_s INTEGER NOT NULL,
    expires_s INTEGER NOT NULL,
    -- NULL means unlimited.
    max_uses INTEGER,
    uses INTEGER NOT NULL DEFAULT 0,
    generation INTEGER NOT NULL,
    revoked_s INTEGER,
    -- 1 if an admin must approve each agent that enrolls with this token.
    require_approval INTEGER NOT NULL DEFAULT 0,
    -- 1 if its agents are revoked automatically when they stay offline.
    ephemeral INTEGER NOT NULL DEFAULT 0,
    -- 1 if its agents may join their group through the gateway's relay without an admin's approval.
    allow_relay INTEGER NOT NULL DEFAULT 0,
    -- 1 if all of the group's members were offline when it was created.
    members_offline INTEGER NOT NULL DEFAULT 0,
    -- Copied to each agent that enrolls with this token.
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    -- The user who issued the current token. Not a foreign key, because it outlives that user.
    creator_id TEXT,
    creator_name TEXT
) STRICT;
CREATE INDEX tokens_by_group ON tokens (group_id);
CREATE INDEX tokens_by_time ON tokens (created_s, id);

CREATE TABLE agents (
    id TEXT NOT NULL PRIMARY KEY,
    group_id TEXT NOT NULL REFERENCES groups (id),
    name TEXT NOT NULL,
    -- Enrollment is idempotent: the same token and key identify the same agent. NULL if the store had
    -- forgotten the agent, and the record was rebuilt from its certificate.
    token TEXT REFERENCES tokens (id),
    key_hash BLOB NOT NULL,
    serial TEXT NOT NULL DEFAULT '',
    not_after_s INTEGER NOT NULL DEFAULT 0,
    peer_address TEXT NOT NULL DEFAULT '',
    version TEXT NOT NULL,
    enrolled_s INTEGER NOT NULL,
    revoked_s INTEGER,
    -- Serial of the last certificate that the agent presented, or its token ID until it presents one.
    last_credential TEXT NOT NULL DEFAULT '',
    last_credential_s INTEGER NOT NULL DEFAULT 0,
    -- When a second copy of the identity was detected.
    cloned_s INTEGER,
    -- 0 while awaiting approval, NULL if the token does not require approval.
    approved_s INTEGER,
    -- CA generation of the newest certificate issued, and of the one that the agent is known to have.
    issued_generation INTEGER NOT NULL DEFAULT 0,
    confirmed_generation INTEGER NOT NULL DEFAULT 0,
    -- Copied from the token at enrollment.
    ephemeral INTEGER NOT NULL DEFAULT 0,
    allow_relay INTEGER NOT NULL DEFAULT 0,
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    -- The process that holds the identity, since when, and the process before it. 0 if unknown.
    boot_id INTEGER NOT NULL DEFAULT 0,
    boot_s INTEGER NOT NULL DEFAULT 0,
    previous_boot_id INTEGER NOT NULL DEFAULT 0,
    -- The process and certificate of another copy: one that a restore abandoned, or a clone.
    other_boot_id INTEGER NOT NULL DEFAULT 0,
    other_serial TEXT NOT NULL DEFAULT '',
    -- The gateway URLs that the agent last reported, separated by spaces.
    gateway_urls TEXT NOT NULL DEFAULT '',
    restored_s INTEGER,
    last_seen_s INTEGER,
    -- For a renewal after the grace period: 1 if the agent has requested one, 2 if an admin has approved it.
    renewal_approval INTEGER NOT NULL DEFAULT 0,
    -- 1 if the agent was revoked only because it is ephemeral and stayed offline.
    swept INTEGER NOT NULL DEFAULT 0,
    -- When its token was created, if all of the group's members were offline then.
    replacement_token_s INTEGER,
    -- Identifies the site key that the agent has last proven to have. Empty if it never has.
    proven_site_key TEXT NOT NULL DEFAULT '',
    -- NAMESPACE/NAME if the agent enrolled with a ServiceAccount token, in which case `token` is NULL.
    service_account TEXT,
    UNIQUE (token, key_hash)
) STRICT;
CREATE INDEX agents_by_group ON agents (group_id, name, id);
CREATE INDEX agents_by_name ON agents (name);
CREATE INDEX agents_by_external_id ON agents (external_id) WHERE external_id <> '';
CREATE INDEX agents_swept ON agents (revoked_s) WHERE swept = 1;

-- What operators have taken away. Each gateway keeps a copy, and restores the rows that the database loses.
CREATE TABLE revoked_credentials (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    credential TEXT NOT NULL,
    created_ms INTEGER NOT NULL,
    -- When the credential stops working, or 0 for at once.
    effective_s INTEGER NOT NULL,
    -- When the credential would have expired, after which the row can be deleted.
    expires_s INTEGER,
    -- Whose quota the row counts against, if anyone's.
    tenant TEXT,
    UNIQUE (credential, created_ms, effective_s)
) STRICT;
CREATE INDEX revoked_credentials_by_expiry ON revoked_credentials (expires_s);
CREATE INDEX revoked_credentials_by_tenant ON revoked_credentials (tenant, expires_s);

-- The metadata of the resources that have any. The resources themselves are in their group's config.
CREATE TABLE resource_metadata (
    group_id TEXT NOT NULL REFERENCES groups (id),
    resource TEXT NOT NULL,
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    PRIMARY KEY (group_id, resource)
) STRICT;
CREATE UNIQUE INDEX resource_metadata_by_external_id ON resource_metadata (group_id, external_id) WHERE external_id <> '';

-- The resources that have worked. There is no foreign key, so that a restored store cannot fail other groups' rows.
CREATE TABLE resource_history (
    group_id TEXT NOT NULL,
    resource TEXT NOT NULL,
    -- When an outage was last recorded or cleared, or 0.
    changed_s INTEGER NOT NULL,
    -- Why its sessions keep failing, as JSON. Empty if they do not.
    outage TEXT NOT NULL,
    PRIMARY KEY (group_id, resource)
) STRICT;

CREATE TABLE group_states (
    group_id TEXT NOT NULL PRIMARY KEY REFERENCES groups (id),
    -- The signed head of the group's config. Empty before the first change.
    head TEXT NOT NULL DEFAULT '',
    -- The members, the latest epoch grant and the installed revision, as JSON. Empty before the first agent.
    site TEXT NOT NULL DEFAULT '',
    site_version INTEGER NOT NULL DEFAULT 0,
    -- Random, and new with each write, because a restored database uses numbers again.
    change_id INTEGER NOT NULL DEFAULT 0,
    -- The number of resources in the config, for the quota.
    resources INTEGER NOT NULL DEFAULT 0,
    -- 1 from a restore until the group's agents have reported their config.
    awaits_report INTEGER NOT NULL DEFAULT 0
) STRICT;

-- The entries that each head refers to, including deleted ones. Secrets in them are sealed with the site key.
CREATE TABLE config_entries (
    group_id TEXT NOT NULL REFERENCES groups (id),
    key TEXT NOT NULL,
    revision INTEGER NOT NULL,
    entry TEXT NOT NULL,
    PRIMARY KEY (group_id, key)
) STRICT;
CREATE INDEX config_entries_by_revision ON config_entries (group_id, revision);

CREATE TABLE config_history (
    group_id TEXT NOT NULL REFERENCES groups (id),
    revision INTEGER NOT NULL,
    author TEXT NOT NULL,
    at_ms INTEGER NOT NULL,
    -- The length of the next two columns, in bytes.
    size INTEGER NOT NULL,
    diff TEXT NOT NULL,
    -- The values that the revision replaced, as JSON.
    replaced TEXT NOT NULL,
    PRIMARY KEY (group_id, revision)
) STRICT;

CREATE TABLE users (
    id TEXT NOT NULL PRIMARY KEY,
    sort_key TEXT NOT NULL,
    name TEXT NOT NULL,
    role TEXT NOT NULL CHECK (role IN ('viewer', 'operator', 'admin')),
    -- The user's scope. At most one of the two is set.
    customer TEXT REFERENCES customers (id),
    group_id TEXT REFERENCES groups (id),
    created_s INTEGER NOT NULL,
    token_hash BLOB NOT NULL UNIQUE,
    token_created_s INTEGER NOT NULL,
    -- NULL if the token does not expire.
    expires_s INTEGER,
    -- Empty if there is no previous token.
    previous_token_hash BLOB NOT NULL DEFAULT x'',
    previous_expires_s INTEGER NOT NULL DEFAULT 0,
    -- HOST:NAME at the identity provider. NULL unless the user signs in with SSO.
    sso_subject TEXT,
    -- The user who issued the current token. Not a foreign key, because it outlives that user.
    creator_id TEXT,
    creator_name TEXT
) STRICT;
CREATE UNIQUE INDEX users_by_name ON users (coalesce(group_id, customer, ''), name);
CREATE INDEX users_with_sso_by_expiry ON users (expires_s) WHERE sso_subject IS NOT NULL;
CREATE INDEX users_by_sort_key ON users (sort_key, id);
CREATE INDEX users_by_unqualified_name ON users (name, sort_key);
CREATE INDEX users_by_previous_token ON users (previous_token_hash);

CREATE TABLE console_sessions (
    token_hash BLOB NOT NULL PRIMARY KEY,
    user_id TEXT NOT NULL REFERENCES users (id) ON DELETE CASCADE,
    -- The hash of the API token that the user signed in with. Empty for SSO.
    parent_hash BLOB NOT NULL,
    created_s INTEGER NOT NULL,
    expires_s INTEGER NOT NULL
) STRICT;
CREATE INDEX console_sessions_by_expiry ON console_sessions (expires_s);
CREATE INDEX console_sessions_by_user ON console_sessions (user_id);

CREATE TABLE callers (
    id TEXT NOT NULL PRIMARY KEY,
    sort_key TEXT NOT NULL,
    name TEXT NOT NULL,
    -- The caller's scope. At most one of the two is set.
    customer TEXT REFERENCES customers (id),
    group_id TEXT REFERENCES groups (id),
    -- GROUP-ID/RESOURCE or GROUP-ID/*, one per line.
    allowed_resources TEXT NOT NULL,
    created_s INTEGER NOT NULL,
    token_hash BLOB NOT NULL UNIQUE,
    -- NULL if the token does not expire.
    expires_s INTEGER,
    -- 1 if the token came from a setup file.
    token_declared INTEGER NOT NULL DEFAULT 0,
    -- 1 if the caller is a lease.
    lease INTEGER NOT NULL DEFAULT 0,
    -- SCRAM verifier of the token (RFC 5802, section 3).
    scram_verifier TEXT,
    -- Who may connect to the caller's dedicated ports: `open`, or CIDR ranges. NULL if it has none.
    dedicated_port TEXT,
    -- The user who issued the current token. Not a foreign key, because it outlives that user.
    creator_id TEXT,
    creator_name TEXT
) STRICT;
CREATE UNIQUE INDEX callers_by_scoped_name ON callers (coalesce(group_id, customer, ''), name);
CREATE INDEX callers_by_sort_key ON callers (sort_key);
CREATE INDEX callers_by_name ON callers (name, sort_key);
CREATE INDEX callers_by_expiry ON callers (expires_s);

-- Locks, which suspend access. They have no foreign keys, because a restored store may get one back before its target.
CREATE TABLE locks (
    id TEXT NOT NULL PRIMARY KEY,
    -- The target's customer, or else its group, if it has either.
    tenant TEXT,
    -- The lock as JSON.
    record TEXT NOT NULL
) STRICT;
CREATE INDEX locks_by_tenant ON locks (tenant);

-- The current or last use of each port: a resource's listen address, or a caller's dedicated port. Rows are never deleted.
CREATE TABLE ports (
    port INTEGER NOT NULL,
    -- An IP address, or empty for the gateway's default.
    host TEXT NOT NULL DEFAULT '',
    group_id TEXT NOT NULL,
    resource TEXT NOT NULL,
    -- The resource's type. NULL for a dedicated port.
    type TEXT,
    -- Whose quota the port counts against: the group's customer, or else the group.
    tenant TEXT NOT NULL,
    -- Set while a caller has the port.
    caller TEXT,
    -- When the port was released, by the database's clock. NULL while it is in use.
    released_s INTEGER,
    -- Increases with every change to this port as a dedicated one. NULL if the port has never been one.
    version INTEGER,
    PRIMARY KEY (port, host)
) STRICT;
CREATE INDEX ports_by_resource ON ports (group_id, resource);
CREATE UNIQUE INDEX ports_by_caller ON ports (caller, group_id, resource) WHERE caller IS NOT NULL;
CREATE INDEX ports_by_version ON ports (version);

-- The quarantines that gateways rely on to serve dedicated ports without the store. The longest one applies to all.
CREATE TABLE port_quarantines (
    seconds INTEGER NOT NULL PRIMARY KEY,
    expires_s INTEGER NOT NULL
) STRICT;

CREATE TABLE audit (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    at_ms INTEGER NOT NULL,
    actor TEXT NOT NULL,
    action TEXT NOT NULL,
    subject TEXT NOT NULL,
    outcome TEXT NOT NULL,
    actor_id TEXT NOT NULL DEFAULT '',
    address TEXT NOT NULL DEFAULT '',
    -- One change per line.
    changes TEXT NOT NULL DEFAULT '',
    -- The entry's scope. Both are NULL for gateway-wide events.
    customer TEXT,
    group_id TEXT,
    -- Who caused an entry that may be evicted: a user, or the group of an agent or token. Empty for all others.
    source TEXT NOT NULL DEFAULT ''
) STRICT;
CREATE INDEX audit_by_time ON audit (at_ms);
CREATE INDEX audit_by_source ON audit (source, number);
CREATE INDEX audit_by_customer ON audit (customer, number) WHERE customer IS NOT NULL;
CREATE INDEX audit_by_group ON audit (group_id, number) WHERE group_id IS NOT NULL;

-- Like `audit`, for leases. There can be hundreds a second, so they have their own retention.
-- `source` is the tenant, or empty for global scope.
CREATE TABLE lease_audit (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    at_ms INTEGER NOT NULL,
    actor TEXT NOT NULL,
    action TEXT NOT NULL,
    subject TEXT NOT NULL,
    outcome TEXT NOT NULL,
    actor_id TEXT NOT NULL DEFAULT '',
    address TEXT NOT NULL DEFAULT '',
    changes TEXT NOT NULL DEFAULT '',
    customer TEXT,
    group_id TEXT,
    source TEXT NOT NULL DEFAULT ''
) STRICT;
CREATE INDEX lease_audit_by_source ON lease_audit (source, number);
CREATE INDEX lease_audit_by_customer ON lease_audit (customer, number) WHERE customer IS NOT NULL;
CREATE INDEX lease_audit_by_group ON lease_audit (group_id, number) WHERE group_id IS NOT NULL;

-- `key` and `request` are hashes. `response` is encrypted, and NULL while the request is in progress.
CREATE TABLE idempotency_keys (
    user_id TEXT NOT NULL,
    key BLOB NOT NULL,
    request BLOB NOT NULL,
    expires_ms INTEGER NOT NULL,
    response TEXT,
    PRIMARY KEY (user_id, key)
) STRICT;
CREATE INDEX idempotency_keys_by_expiry ON idempotency_keys (expires_ms);

-- Running gateways. `last_seen_s` uses the database's clock.
CREATE TABLE gateways (
    id TEXT NOT NULL PRIMARY KEY,
    url TEXT NOT NULL,
    address TEXT NOT NULL,
    version TEXT NOT NULL,
    last_seen_s INTEGER NOT NULL
) STRICT;

-- The change feed. Triggers add the table and key of each row that changes. The source `reset` means that anything
-- may have changed.
CREATE TABLE changes (
    xid INTEGER PRIMARY KEY AUTOINCREMENT,
    source TEXT NOT NULL,
    key TEXT NOT NULL DEFAULT ''
) STRICT;

-- The tables without triggers are followed only by the local copy of a PostgreSQL store.
CREATE TRIGGER settings_inserted AFTER INSERT ON settings BEGIN INSERT INTO changes (source, key) VALUES ('settings', NEW.key); END;
CREATE TRIGGER settings_updated AFTER UPDATE ON settings BEGIN INSERT INTO changes (source, key) VALUES ('settings', NEW.key); END;
CREATE TRIGGER settings_deleted AFTER DELETE ON settings BEGIN INSERT INTO changes (source, key) VALUES ('settings', OLD.key); END;
CREATE TRIGGER customers_inserted AFTER INSERT ON customers BEGIN INSERT INTO changes (source, key) VALUES ('customers', NEW.id); END;
CREATE TRIGGER customers_updated AFTER UPDATE ON customers BEGIN INSERT INTO changes (source, key) VALUES ('customers', NEW.id); END;
CREATE TRIGGER customers_deleted AFTER DELETE ON customers BEGIN INSERT INTO changes (source, key) VALUES ('customers', OLD.id); END;
CREATE TRIGGER groups_inserted AFTER INSERT ON groups BEGIN INSERT INTO changes (source, key) VALUES ('groups', NEW.id); END;
CREATE TRIGGER groups_updated AFTER UPDATE ON groups BEGIN INSERT INTO changes (source, key) VALUES ('groups', NEW.id); END;
CREATE TRIGGER groups_deleted AFTER DELETE ON groups BEGIN INSERT INTO changes (source, key) VALUES ('groups', OLD.id); END;
CREATE TRIGGER agents_inserted AFTER INSERT ON agents BEGIN INSERT INTO changes (source, key) VALUES ('agents', NEW.group_id); END;
CREATE TRIGGER agents_updated AFTER UPDATE ON agents BEGIN INSERT INTO changes (source, key) VALUES ('agents', NEW.group_id); END;
CREATE TRIGGER agents_deleted AFTER DELETE ON agents BEGIN INSERT INTO changes (source, key) VALUES ('agents', OLD.group_id); END;
CREATE TRIGGER group_states_inserted AFTER INSERT ON group_states BEGIN INSERT INTO changes (source, key) VALUES ('group_states', NEW.group_id); END;
CREATE TRIGGER group_states_updated AFTER UPDATE ON group_states BEGIN INSERT INTO changes (source, key) VALUES ('group_states', NEW.group_id); END;
CREATE TRIGGER group_states_deleted AFTER DELETE ON group_states BEGIN INSERT INTO changes (source, key) VALUES ('group_states', OLD.group_id); END;
CREATE TRIGGER resource_metadata_inserted AFTER INSERT ON resource_metadata BEGIN INSERT INTO changes (source, key) VALUES ('resource_metadata', NEW.group_id); END;
CREATE TRIGGER resource_metadata_updated AFTER UPDATE ON resource_metadata BEGIN INSERT INTO changes (source, key) VALUES ('resource_metadata', NEW.group_id); END;
CREATE TRIGGER resource_metadata_deleted AFTER DELETE ON resource_metadata BEGIN INSERT INTO changes (source, key) VALUES ('resource_metadata', OLD.group_id); END;
CREATE TRIGGER resource_history_inserted AFTER INSERT ON resource_history BEGIN INSERT INTO changes (source, key) VALUES ('resource_history', NEW.group_id); END;
CREATE TRIGGER resource_history_updated AFTER UPDATE ON resource_history BEGIN INSERT INTO changes (source, key) VALUES ('resource_history', NEW.group_id); END;
CREATE TRIGGER resource_history_deleted AFTER DELETE ON resource_history BEGIN INSERT INTO changes (source, key) VALUES ('resource_history', OLD.group_id); END;
CREATE TRIGGER locks_inserted AFTER INSERT ON locks BEGIN INSERT INTO changes (source, key) VALUES ('locks', NEW.id); END;
CREATE TRIGGER locks_updated AFTER UPDATE ON locks BEGIN INSERT INTO changes (source, key) VALUES ('locks', NEW.id); END;
CREATE TRIGGER locks_deleted AFTER DELETE ON locks BEGIN INSERT INTO changes (source, key) VALUES ('locks', OLD.id); END;
CREATE TRIGGER users_inserted AFTER INSERT ON users BEGIN INSERT INTO changes (source, key) VALUES ('users', NEW.id); END;
CREATE TRIGGER users_updated AFTER UPDATE ON users BEGIN INSERT INTO changes (source, key) VALUES ('users', NEW.id); END;
CREATE TRIGGER users_deleted AFTER DELETE ON users BEGIN INSERT INTO changes (source, key) VALUES ('users', OLD.id); END;
CREATE TRIGGER console_sessions_inserted AFTER INSERT ON console_sessions BEGIN INSERT INTO changes (source, key) VALUES ('console_sessions', NEW.user_id); END;
CREATE TRIGGER console_sessions_updated AFTER UPDATE ON console_sessions BEGIN INSERT INTO changes (source, key) VALUES ('console_sessions', NEW.user_id); END;
CREATE TRIGGER console_sessions_deleted AFTER DELETE ON console_sessions BEGIN INSERT INTO changes (source, key) VALUES ('console_sessions', OLD.user_id); END;
CREATE TRIGGER gateways_inserted AFTER INSERT ON gateways BEGIN INSERT INTO changes (source, key) VALUES ('gateways', NEW.id); END;
CREATE TRIGGER gateways_deleted AFTER DELETE ON gateways BEGIN INSERT INTO changes (source, key) VALUES ('gateways', OLD.id); END;
CREATE TRIGGER callers_inserted AFTER INSERT ON callers BEGIN INSERT INTO changes (source, key) VALUES ('callers', NEW.id); END;
CREATE TRIGGER callers_updated AFTER UPDATE ON callers BEGIN INSERT INTO changes (source, key) VALUES ('callers', NEW.id); END;
CREATE TRIGGER callers_deleted AFTER DELETE ON callers BEGIN INSERT INTO changes (source, key) VALUES ('callers', OLD.id); END;
CREATE TRIGGER ports_inserted AFTER INSERT ON ports BEGIN INSERT INTO changes (source, key) VALUES ('ports', NEW.port); END;
CREATE TRIGGER ports_updated AFTER UPDATE ON ports BEGIN INSERT INTO changes (source, key) VALUES ('ports', NEW.port); END;
CREATE TRIGGER ports_deleted AFTER DELETE ON ports BEGIN INSERT INTO changes (source, key) VALUES ('ports', OLD.port); END;
CREATE TRIGGER revoked_credentials_inserted AFTER INSERT ON revoked_credentials BEGIN INSERT INTO changes (source, key) VALUES ('revoked_credentials', NEW.number); END;

-- Only a restore deletes a revocation that has not expired.
CREATE TRIGGER revoked_credentials_lost AFTER DELETE ON revoked_credentials
    WHEN OLD.expires_s IS NULL OR OLD.expires_s > unixepoch()
    BEGIN INSERT INTO changes (source) VALUES ('reset'); END;

-- Endpoints that receive lifecycle events.
CREATE TABLE webhooks (
    id TEXT NOT NULL PRIMARY KEY,
    sort_key TEXT NOT NULL,
    -- Its name in a setup file. NULL if it was not declared in one.
    name TEXT,
    -- NULL if it receives the events of all groups.
    customer TEXT REFERENCES customers (id),
    url TEXT NOT NULL,
    -- Separated by spaces. Empty for all types.
    event_types TEXT NOT NULL,
    description TEXT NOT NULL,
    paused INTEGER NOT NULL,
    created_s INTEGER NOT NULL,
    -- The signing secrets are encrypted. The previous one is empty if there is none.
    secret TEXT NOT NULL,
    previous_secret TEXT NOT NULL,
    previous_expires_s INTEGER NOT NULL,
    -- The user who set the URL. Not a foreign key, because it outlives that user.
    creator_id TEXT,
    creator_name TEXT
) STRICT;
CREATE UNIQUE INDEX webhooks_by_sort_key ON webhooks (sort_key);
CREATE INDEX webhooks_by_customer ON webhooks (customer);

-- Which setup file owns an object, or a part of one. A row is written before its object, so it has no foreign key.
CREATE TABLE owners (
    -- The ID of a customer, group, caller, user or webhook.
    object TEXT NOT NULL,
    -- Empty for the object itself.
    part TEXT NOT NULL,
    -- The customer whose user has applied the file. Empty for global scope.
    customer TEXT NOT NULL,
    name TEXT NOT NULL,
    PRIMARY KEY (object, part)
) STRICT;
CREATE INDEX owners_by_name ON owners (customer, name);

-- What the events so far have said about each group and its agents and resources, as JSON.
CREATE TABLE lifecycle_states (
    -- Empty for the conditions of the gateways.
    group_id TEXT NOT NULL PRIMARY KEY,
    version INTEGER NOT NULL,
    state TEXT NOT NULL
) STRICT;

-- Lifecycle events. IDs increase in commit order, and begin with the time.
CREATE TABLE events (
    id TEXT NOT NULL PRIMARY KEY,
    -- Empty if the group has no customer.
    customer TEXT NOT NULL,
    -- Empty for an event about the gateways.
    group_id TEXT NOT NULL,
    type TEXT NOT NULL,
    subject TEXT NOT NULL,
    source TEXT NOT NULL,
    created_ms INTEGER NOT NULL,
    data TEXT NOT NULL
) STRICT;
CREATE INDEX events_by_customer ON events (customer, id);
CREATE INDEX events_by_group ON events (group_id, id);

CREATE TABLE deliveries (
    -- A webhook's ID, or `receiver/NAME`.
    destination TEXT NOT NULL,
    event TEXT NOT NULL REFERENCES events (id),
    group_id TEXT NOT NULL,
    state TEXT NOT NULL CHECK (state IN ('pending', 'delivered', 'failed')),
    attempts INTEGER NOT NULL DEFAULT 0,
    -- NULL unless it is pending, and also while it waits for an earlier event of its group.
    next_attempt_ms INTEGER,
    retry_until_ms INTEGER NOT NULL,
    last_attempt_ms INTEGER,
    last_status INTEGER NOT NULL DEFAULT 0,
    last_error TEXT NOT NULL DEFAULT '',
    -- The email recipients that have not accepted it yet, one per line. Empty for all.
    remaining TEXT NOT NULL DEFAULT '',
    PRIMARY KEY (destination, event)
) STRICT;
CREATE INDEX deliveries_by_event ON deliveries (event);
CREATE INDEX deliveries_pending ON deliveries (destination, group_id, event) WHERE state = 'pending';
CREATE INDEX deliveries_due ON deliveries (next_attempt_ms) WHERE next_attempt_ms IS NOT NULL;

-- The one gateway that records and delivers events. `expires_s` uses the database's clock.
CREATE TABLE leases (
    singleton INTEGER NOT NULL PRIMARY KEY CHECK (singleton = 1),
    gateway TEXT NOT NULL,
    expires_s INTEGER NOT NULL
) STRICT;

-- The agent processes that have a tunnel to each gateway. A row counts only while its gateway is running.
CREATE TABLE connected_agents (
    gateway TEXT NOT NULL,
    agent TEXT NOT NULL,
    boot_id INTEGER NOT NULL,
    PRIMARY KEY (gateway, agent)
) STRICT;
CREATE INDEX connected_agents_by_agent ON connected_agents (agent);

-- The agents that each gateway can reach, for groups without quorum. `updated_s` uses the database's clock.
CREATE TABLE gateway_contacts (
    gateway TEXT NOT NULL PRIMARY KEY REFERENCES gateways (id) ON DELETE CASCADE,
    updated_s INTEGER NOT NULL,
    -- JSON.
    contacts BLOB NOT NULL
) STRICT;

-- The version of each gateway's observations. A new epoch replaces all of them.
CREATE TABLE gateway_observations (
    gateway TEXT NOT NULL PRIMARY KEY,
    epoch INTEGER NOT NULL,
    version INTEGER NOT NULL
) STRICT;

-- What a gateway observes of itself or of one group, as JSON. Empty if it has withdrawn the observation.
CREATE TABLE observations (
    gateway TEXT NOT NULL REFERENCES gateway_observations (gateway) ON DELETE CASCADE,
    subject TEXT NOT NULL,
    version INTEGER NOT NULL,
    observation TEXT NOT NULL,
    PRIMARY KEY (gateway, subject)
) STRICT;
CREATE INDEX observations_by_version ON observations (gateway, version);
