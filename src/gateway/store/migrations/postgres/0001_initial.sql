-- Columns that end in _s or _ms hold seconds or milliseconds since the Unix epoch. `labels` is a JSON object.
-- `sort_key` is CUSTOMER,GROUP,NAME, with the parts that apply. It orders lists and resolves qualified names.
-- Keep in sync with ../sqlite/0001_initial.sql. Names use the "C" collation so that they sort as they do in SQLite.

CREATE TABLE settings (
    key TEXT NOT NULL PRIMARY KEY,
    value TEXT NOT NULL
);

-- Customers and groups are soft-deleted: agents refer to them, and IDs are never reused.
CREATE TABLE customers (
    id TEXT NOT NULL PRIMARY KEY,
    name TEXT COLLATE "C" NOT NULL,
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    -- The customer's own limits, as a JSON object.
    quotas TEXT NOT NULL DEFAULT '{}',
    created_s BIGINT NOT NULL,
    deleted_s BIGINT
);
CREATE UNIQUE INDEX customers_by_name ON customers (name) WHERE deleted_s IS NULL;
CREATE UNIQUE INDEX customers_by_external_id ON customers (external_id) WHERE deleted_s IS NULL AND external_id <> '';

CREATE TABLE groups (
    id TEXT NOT NULL PRIMARY KEY,
    sort_key TEXT COLLATE "C" NOT NULL,
    name TEXT COLLATE "C" NOT NULL,
    customer TEXT REFERENCES customers (id) DEFERRABLE,
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    -- 0 if it is not set.
    expected_agents BIGINT NOT NULL DEFAULT 0,
    created_s BIGINT NOT NULL,
    deleted_s BIGINT,
    -- 1 if a restored store had forgotten the group, and recreated it from an agent's certificate.
    adopted BIGINT NOT NULL DEFAULT 0,
    -- Incremented to invalidate all of the group's registration tokens.
    generation BIGINT NOT NULL DEFAULT 1,
    -- The Kubernetes ServiceAccounts whose pods may enroll, as JSON. Empty if there are none.
    service_accounts TEXT NOT NULL DEFAULT ''
);
CREATE UNIQUE INDEX groups_by_name ON groups (coalesce(customer, ''), name) WHERE deleted_s IS NULL;
CREATE UNIQUE INDEX groups_by_sort_key ON groups (sort_key) WHERE deleted_s IS NULL;
CREATE INDEX groups_by_customer ON groups (customer);
CREATE INDEX groups_by_unqualified_name ON groups (name, sort_key) WHERE deleted_s IS NULL;
CREATE UNIQUE INDEX groups_by_external_id ON groups (external_id, coalesce(customer, ''))
    WHERE deleted_s IS NULL AND external_id <> '';

-- Each customer's traffic per day. `day` counts the days since the Unix epoch, in UTC.
CREATE TABLE daily_usage (
    customer TEXT NOT NULL,
    day BIGINT NOT NULL,
    sessions BIGINT NOT NULL,
    failed_sessions BIGINT NOT NULL,
    bytes_to_target BIGINT NOT NULL,
    bytes_to_caller BIGINT NOT NULL,
    PRIMARY KEY (customer, day)
);
CREATE INDEX daily_usage_by_day ON daily_usage (day);

-- Registration tokens.
CREATE TABLE tokens (
    id TEXT NOT NULL PRIMARY KEY,
    group_id TEXT NOT NULL REFERENCES groups (id) DEFERRABLE,
    customer TEXT REFERENCES customers (id) DEFERRABLE,
    created_s BIGINT NOT NULL,
    expires_s BIGINT NOT NULL,
    -- NULL means unlimited.
    max_uses BIGINT,
    uses BIGINT NOT NULL DEFAULT 0,
    generation BIGINT NOT NULL,
    revoked_s BIGINT,
    -- 1 if an admin must approve each agent that enrolls with this token.
    require_approval BIGINT NOT NULL DEFAULT 0,
    -- 1 if its agents are revoked automatically when they stay offline.
    ephemeral BIGINT NOT NULL DEFAULT 0,
    -- 1 if its agents may join their group through the gateway's relay without an admin's approval.
    allow_relay BIGINT NOT NULL DEFAULT 0,
    -- 1 if all of the group's members were offline when it was created.
    members_offline BIGINT NOT NULL DEFAULT 0,
    -- Copied to each agent that enrolls with this token.
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    -- The user who issued the current token. Not a foreign key, because it outlives that user.
    creator_id TEXT,
    creator_name TEXT
);
CREATE INDEX tokens_by_group ON tokens (group_id);
CREATE INDEX tokens_by_time ON tokens (created_s, id);

CREATE TABLE agents (
    id TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    group_id TEXT NOT NULL REFERENCES groups (id) DEFERRABLE,
    name TEXT COLLATE "C" NOT NULL,
    -- Enrollment is idempotent: the same token and key identify the same agent. NULL if the store had
    -- forgotten the agent, and the record was rebuilt from its certificate.
    token TEXT REFERENCES tokens (id) DEFERRABLE,
    key_hash BYTEA NOT NULL,
    serial TEXT NOT NULL DEFAULT '',
    not_after_s BIGINT NOT NULL DEFAULT 0,
    peer_address TEXT NOT NULL DEFAULT '',
    version TEXT NOT NULL,
    enrolled_s BIGINT NOT NULL,
    revoked_s BIGINT,
    -- Serial of the last certificate that the agent presented, or its token ID until it presents one.
    last_credential TEXT NOT NULL DEFAULT '',
    last_credential_s BIGINT NOT NULL DEFAULT 0,
    -- When a second copy of the identity was detected.
    cloned_s BIGINT,
    -- 0 while awaiting approval, NULL if the token does not require approval.
    approved_s BIGINT,
    -- CA generation of the newest certificate issued, and of the one that the agent is known to have.
    issued_generation BIGINT NOT NULL DEFAULT 0,
    confirmed_generation BIGINT NOT NULL DEFAULT 0,
    -- Copied from the token at enrollment.
    ephemeral BIGINT NOT NULL DEFAULT 0,
    allow_relay BIGINT NOT NULL DEFAULT 0,
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    -- The process that holds the identity, since when, and the process before it. 0 if unknown.
    boot_id BIGINT NOT NULL DEFAULT 0,
    boot_s BIGINT NOT NULL DEFAULT 0,
    previous_boot_id BIGINT NOT NULL DEFAULT 0,
    -- The process and certificate of another copy: one that a restore abandoned, or a clone.
    other_boot_id BIGINT NOT NULL DEFAULT 0,
    other_serial TEXT NOT NULL DEFAULT '',
    -- The gateway URLs that the agent last reported, separated by spaces.
    gateway_urls TEXT NOT NULL DEFAULT '',
    restored_s BIGINT,
    last_seen_s BIGINT,
    -- For a renewal after the grace period: 1 if the agent has requested one, 2 if an admin has approved it.
    renewal_approval BIGINT NOT NULL DEFAULT 0,
    -- 1 if the agent was revoked only because it is ephemeral and stayed offline.
    swept BIGINT NOT NULL DEFAULT 0,
    -- When its token was created, if all of the group's members were offline then.
    replacement_token_s BIGINT,
    -- Identifies the site key that the agent has last proven to have. Empty if it never has.
    proven_site_key TEXT NOT NULL DEFAULT '',
    -- NAMESPACE/NAME if the agent enrolled with a ServiceAccount token, in which case `token` is NULL.
    service_account TEXT,
    UNIQUE (token, key_hash)
);
CREATE INDEX agents_by_group ON agents (group_id, name, id);
CREATE INDEX agents_by_name ON agents (name);
CREATE INDEX agents_by_external_id ON agents (external_id) WHERE external_id <> '';
CREATE INDEX agents_swept ON agents (revoked_s) WHERE swept = 1;

-- What operators have taken away. Each gateway keeps a copy, and restores the rows that the database loses.
CREATE TABLE revoked_credentials (
    number BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    credential TEXT NOT NULL,
    created_ms BIGINT NOT NULL,
    -- When the credential stops working, or 0 for at once.
    effective_s BIGINT NOT NULL,
    -- When the credential would have expired, after which the row can be deleted.
    expires_s BIGINT,
    -- Whose quota the row counts against, if anyone's.
    tenant TEXT,
    UNIQUE (credential, created_ms, effective_s)
);
CREATE INDEX revoked_credentials_by_expiry ON revoked_credentials (expires_s);
CREATE INDEX revoked_credentials_by_tenant ON revoked_credentials (tenant, expires_s);

-- The metadata of the resources that have any. The resources themselves are in their group's config.
CREATE TABLE resource_metadata (
    group_id TEXT NOT NULL REFERENCES groups (id) DEFERRABLE,
    resource TEXT NOT NULL,
    display_name TEXT NOT NULL DEFAULT '',
    external_id TEXT NOT NULL DEFAULT '',
    labels TEXT NOT NULL DEFAULT '{}',
    PRIMARY KEY (group_id, resource)
);
CREATE UNIQUE INDEX resource_metadata_by_external_id ON resource_metadata (group_id, external_id) WHERE external_id <> '';

-- The resources that have worked. There is no foreign key, so that a restored store cannot fail other groups' rows.
CREATE TABLE resource_history (
    group_id TEXT NOT NULL,
    resource TEXT NOT NULL,
    -- When an outage was last recorded or cleared, or 0.
    changed_s BIGINT NOT NULL,
    -- Why its sessions keep failing, as JSON. Empty if they do not.
    outage TEXT NOT NULL,
    PRIMARY KEY (group_id, resource)
);

CREATE TABLE group_states (
    group_id TEXT NOT NULL PRIMARY KEY REFERENCES groups (id),
    -- The signed head of the group's config. Empty before the first change.
    head TEXT NOT NULL DEFAULT '',
    -- The members, the latest epoch grant and the installed revision, as JSON. Empty before the first agent.
    site TEXT NOT NULL DEFAULT '',
    site_version BIGINT NOT NULL DEFAULT 0,
    -- Random, and new with each write, because a restored database uses numbers again.
    change_id BIGINT NOT NULL DEFAULT 0,
    -- The number of resources in the config, for the quota.
    resources BIGINT NOT NULL DEFAULT 0,
    -- 1 from a restore until the group's agents have reported their config.
    awaits_report BIGINT NOT NULL DEFAULT 0
);

-- The entries that each head refers to, including deleted ones. Secrets in them are sealed with the site key.
CREATE TABLE config_entries (
    group_id TEXT COLLATE "C" NOT NULL REFERENCES groups (id),
    key TEXT COLLATE "C" NOT NULL,
    revision BIGINT NOT NULL,
    entry TEXT NOT NULL,
    PRIMARY KEY (group_id, key)
);
CREATE INDEX config_entries_by_revision ON config_entries (group_id, revision);

CREATE TABLE config_history (
    group_id TEXT COLLATE "C" NOT NULL REFERENCES groups (id),
    revision BIGINT NOT NULL,
    author TEXT NOT NULL,
    at_ms BIGINT NOT NULL,
    -- The length of the next two columns, in bytes.
    size BIGINT NOT NULL,
    diff TEXT NOT NULL,
    -- The values that the revision replaced, as JSON.
    replaced TEXT NOT NULL,
    PRIMARY KEY (group_id, revision)
);

CREATE TABLE users (
    id TEXT NOT NULL PRIMARY KEY,
    sort_key TEXT COLLATE "C" NOT NULL,
    name TEXT COLLATE "C" NOT NULL,
    role TEXT NOT NULL CHECK (role IN ('viewer', 'operator', 'admin')),
    -- The user's scope. At most one of the two is set.
    customer TEXT REFERENCES customers (id) DEFERRABLE,
    group_id TEXT REFERENCES groups (id) DEFERRABLE,
    created_s BIGINT NOT NULL,
    token_hash BYTEA NOT NULL UNIQUE,
    token_created_s BIGINT NOT NULL,
    -- NULL if the token does not expire.
    expires_s BIGINT,
    -- Empty if there is no previous token.
    previous_token_hash BYTEA NOT NULL DEFAULT '',
    previous_expires_s BIGINT NOT NULL DEFAULT 0,
    -- HOST:NAME at the identity provider. NULL unless the user signs in with SSO.
    sso_subject TEXT,
    -- The user who issued the current token. Not a foreign key, because it outlives that user.
    creator_id TEXT,
    creator_name TEXT
);
CREATE UNIQUE INDEX users_by_name ON users (coalesce(group_id, customer, ''), name);
CREATE INDEX users_with_sso_by_expiry ON users (expires_s) WHERE sso_subject IS NOT NULL;
CREATE INDEX users_by_sort_key ON users (sort_key, id);
CREATE INDEX users_by_unqualified_name ON users (name, sort_key);
CREATE INDEX users_by_previous_token ON users (previous_token_hash);

CREATE TABLE console_sessions (
    token_hash BYTEA NOT NULL PRIMARY KEY,
    user_id TEXT NOT NULL REFERENCES users (id) ON DELETE CASCADE DEFERRABLE,
    -- The hash of the API token that the user signed in with. Empty for SSO.
    parent_hash BYTEA NOT NULL,
    created_s BIGINT NOT NULL,
    expires_s BIGINT NOT NULL
);
CREATE INDEX console_sessions_by_expiry ON console_sessions (expires_s);
CREATE INDEX console_sessions_by_user ON console_sessions (user_id);

CREATE TABLE callers (
    id TEXT NOT NULL PRIMARY KEY,
    sort_key TEXT COLLATE "C" NOT NULL,
    name TEXT NOT NULL,
    -- The caller's scope. At most one of the two is set.
    customer TEXT REFERENCES customers (id) DEFERRABLE,
    group_id TEXT REFERENCES groups (id) DEFERRABLE,
    -- GROUP-ID/RESOURCE or GROUP-ID/*, one per line.
    allowed_resources TEXT NOT NULL,
    created_s BIGINT NOT NULL,
    token_hash BYTEA NOT NULL UNIQUE,
    -- NULL if the token does not expire.
    expires_s BIGINT,
    -- 1 if the token came from a setup file.
    token_declared BIGINT NOT NULL DEFAULT 0,
    -- 1 if the caller is a lease.
    lease BIGINT NOT NULL DEFAULT 0,
    -- SCRAM verifier of the token (RFC 5802, section 3).
    scram_verifier TEXT,
    -- Who may connect to the caller's dedicated ports: `open`, or CIDR ranges. NULL if it has none.
    dedicated_port TEXT,
    -- The user who issued the current token. Not a foreign key, because it outlives that user.
    creator_id TEXT,
    creator_name TEXT
);
CREATE UNIQUE INDEX callers_by_scoped_name ON callers (coalesce(group_id, customer, ''), name);
CREATE INDEX callers_by_sort_key ON callers (sort_key);
CREATE INDEX callers_by_name ON callers (name, sort_key);
CREATE INDEX callers_by_expiry ON callers (expires_s);

-- Locks, which suspend access. They have no foreign keys, because a restored store may get one back before its target.
CREATE TABLE locks (
    id TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    -- The target's customer, or else its group, if it has either.
    tenant TEXT,
    -- The lock as JSON.
    record TEXT NOT NULL
);
CREATE INDEX locks_by_tenant ON locks (tenant);

-- The current or last use of each port: a resource's listen address, or a caller's dedicated port. Rows are never deleted.
CREATE TABLE ports (
    port BIGINT NOT NULL,
    -- An IP address, or empty for the gateway's default.
    host TEXT COLLATE "C" NOT NULL DEFAULT '',
    group_id TEXT NOT NULL,
    resource TEXT NOT NULL,
    -- The resource's type. NULL for a dedicated port.
    type TEXT,
    -- Whose quota the port counts against: the group's customer, or else the group.
    tenant TEXT NOT NULL,
    -- Set while a caller has the port.
    caller TEXT,
    -- When the port was released, by the database's clock. NULL while it is in use.
    released_s BIGINT,
    -- Increases with every change to this port as a dedicated one. NULL if the port has never been one.
    version BIGINT,
    PRIMARY KEY (port, host)
);
CREATE INDEX ports_by_resource ON ports (group_id, resource);
CREATE UNIQUE INDEX ports_by_caller ON ports (caller, group_id, resource) WHERE caller IS NOT NULL;
CREATE INDEX ports_by_version ON ports (version);

-- The quarantines that gateways rely on to serve dedicated ports without the store. The longest one applies to all.
CREATE TABLE port_quarantines (
    seconds BIGINT NOT NULL PRIMARY KEY,
    expires_s BIGINT NOT NULL
);

CREATE TABLE audit (
    number BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    at_ms BIGINT NOT NULL,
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
);
CREATE INDEX audit_by_time ON audit (at_ms);
CREATE INDEX audit_by_source ON audit (source, number);
CREATE INDEX audit_by_customer ON audit (customer, number) WHERE customer IS NOT NULL;
CREATE INDEX audit_by_group ON audit (group_id, number) WHERE group_id IS NOT NULL;

-- Like `audit`, for leases. There can be hundreds a second, so they have their own retention.
-- `source` is the tenant, or empty for global scope.
CREATE TABLE lease_audit (
    number BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    at_ms BIGINT NOT NULL,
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
);
CREATE INDEX lease_audit_by_source ON lease_audit (source, number);
CREATE INDEX lease_audit_by_customer ON lease_audit (customer, number) WHERE customer IS NOT NULL;
CREATE INDEX lease_audit_by_group ON lease_audit (group_id, number) WHERE group_id IS NOT NULL;

-- `key` and `request` are hashes. `response` is encrypted, and NULL while the request is in progress.
CREATE TABLE idempotency_keys (
    user_id TEXT NOT NULL,
    key BYTEA NOT NULL,
    request BYTEA NOT NULL,
    expires_ms BIGINT NOT NULL,
    response TEXT,
    PRIMARY KEY (user_id, key)
);
CREATE INDEX idempotency_keys_by_expiry ON idempotency_keys (expires_ms);

-- Running gateways. `last_seen_s` uses the database's clock.
CREATE TABLE gateways (
    id TEXT NOT NULL PRIMARY KEY,
    url TEXT NOT NULL,
    address TEXT NOT NULL,
    version TEXT NOT NULL,
    last_seen_s BIGINT NOT NULL
);

-- Endpoints that receive lifecycle events.
CREATE TABLE webhooks (
    id TEXT NOT NULL PRIMARY KEY,
    sort_key TEXT COLLATE "C" NOT NULL,
    -- Its name in a setup file. NULL if it was not declared in one.
    name TEXT,
    -- NULL if it receives the events of all groups.
    customer TEXT REFERENCES customers (id) DEFERRABLE,
    url TEXT NOT NULL,
    -- Separated by spaces. Empty for all types.
    event_types TEXT NOT NULL,
    description TEXT NOT NULL,
    paused BIGINT NOT NULL,
    created_s BIGINT NOT NULL,
    -- The signing secrets are encrypted. The previous one is empty if there is none.
    secret TEXT NOT NULL,
    previous_secret TEXT NOT NULL,
    previous_expires_s BIGINT NOT NULL,
    -- The user who set the URL. Not a foreign key, because it outlives that user.
    creator_id TEXT,
    creator_name TEXT
);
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
);
CREATE INDEX owners_by_name ON owners (customer, name);

-- What the events so far have said about each group and its agents and resources, as JSON.
CREATE TABLE lifecycle_states (
    -- Empty for the conditions of the gateways.
    group_id TEXT NOT NULL PRIMARY KEY,
    version BIGINT NOT NULL,
    state TEXT NOT NULL
);

-- Lifecycle events. IDs increase in commit order, and begin with the time.
CREATE TABLE events (
    id TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    -- Empty if the group has no customer.
    customer TEXT NOT NULL,
    -- Empty for an event about the gateways.
    group_id TEXT NOT NULL,
    type TEXT NOT NULL,
    subject TEXT NOT NULL,
    source TEXT NOT NULL,
    created_ms BIGINT NOT NULL,
    data TEXT NOT NULL
);
CREATE INDEX events_by_customer ON events (customer, id);
CREATE INDEX events_by_group ON events (group_id, id);

CREATE TABLE deliveries (
    -- A webhook's ID, or `receiver/NAME`.
    destination TEXT NOT NULL,
    event TEXT COLLATE "C" NOT NULL REFERENCES events (id) DEFERRABLE,
    group_id TEXT NOT NULL,
    state TEXT NOT NULL CHECK (state IN ('pending', 'delivered', 'failed')),
    attempts BIGINT NOT NULL DEFAULT 0,
    -- NULL unless it is pending, and also while it waits for an earlier event of its group.
    next_attempt_ms BIGINT,
    retry_until_ms BIGINT NOT NULL,
    last_attempt_ms BIGINT,
    last_status BIGINT NOT NULL DEFAULT 0,
    last_error TEXT NOT NULL DEFAULT '',
    -- The email recipients that have not accepted it yet, one per line. Empty for all.
    remaining TEXT NOT NULL DEFAULT '',
    PRIMARY KEY (destination, event)
);
CREATE INDEX deliveries_by_event ON deliveries (event);
CREATE INDEX deliveries_pending ON deliveries (destination, group_id, event) WHERE state = 'pending';
CREATE INDEX deliveries_due ON deliveries (next_attempt_ms) WHERE next_attempt_ms IS NOT NULL;

-- The one gateway that records and delivers events. `expires_s` uses the database's clock.
CREATE TABLE leases (
    singleton BIGINT NOT NULL PRIMARY KEY CHECK (singleton = 1),
    gateway TEXT NOT NULL,
    expires_s BIGINT NOT NULL
);

-- The agent processes that have a tunnel to each gateway. A row counts only while its gateway is running.
CREATE TABLE connected_agents (
    gateway TEXT NOT NULL,
    agent TEXT NOT NULL,
    boot_id BIGINT NOT NULL,
    PRIMARY KEY (gateway, agent)
);
CREATE INDEX connected_agents_by_agent ON connected_agents (agent);

-- The agents that each gateway can reach, for groups without quorum. `updated_s` uses the database's clock.
CREATE TABLE gateway_contacts (
    gateway TEXT NOT NULL PRIMARY KEY REFERENCES gateways (id) ON DELETE CASCADE,
    updated_s BIGINT NOT NULL,
    -- JSON.
    contacts BYTEA NOT NULL
);

-- The version of each gateway's observations. A new epoch replaces all of them.
CREATE TABLE gateway_observations (
    gateway TEXT NOT NULL PRIMARY KEY,
    epoch BIGINT NOT NULL,
    version BIGINT NOT NULL
);

-- What a gateway observes of itself or of one group, as JSON. Empty if it has withdrawn the observation.
CREATE TABLE observations (
    gateway TEXT NOT NULL REFERENCES gateway_observations (gateway) ON DELETE CASCADE,
    subject TEXT NOT NULL,
    version BIGINT NOT NULL,
    observation TEXT NOT NULL,
    PRIMARY KEY (gateway, subject)
);
CREATE INDEX observations_by_version ON observations (gateway, version);

-- The change feed. Triggers add the table and key of each row that changes. The source `reset` means that anything
-- may have changed.
CREATE TABLE changes (
    xid BIGINT NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    source TEXT NOT NULL,
    key TEXT NOT NULL DEFAULT ''
);
CREATE INDEX changes_by_xid ON changes (xid);

DO $$
DECLARE
    -- Functions name the schema, because pg_restore runs triggers with an empty search path.
    define TEXT := 'CREATE FUNCTION %1$I() RETURNS trigger LANGUAGE plpgsql AS $body$ BEGIN '
        'IF OLD IS DISTINCT FROM NEW OR TG_OP = ''TRUNCATE'' THEN '
        'INSERT INTO %2$I.changes (source, key) VALUES (%3$L, %4$s); END IF; RETURN NULL; END $body$';
    followed RECORD;
BEGIN
    EXECUTE format(define, 'record_reset', current_schema(), 'reset', 'DEFAULT');
    FOR followed IN SELECT * FROM (VALUES
        ('settings', 'key', 'INSERT OR UPDATE OR DELETE'),
        ('customers', 'id', 'INSERT OR UPDATE OR DELETE'),
        ('groups', 'id', 'INSERT OR UPDATE OR DELETE'),
        ('agents', 'group_id', 'INSERT OR UPDATE OR DELETE'),
        ('group_states', 'group_id', 'INSERT OR UPDATE OR DELETE'),
        ('resource_metadata', 'group_id', 'INSERT OR UPDATE OR DELETE'),
        ('resource_history', 'group_id', 'INSERT OR UPDATE OR DELETE'),
        ('locks', 'id', 'INSERT OR UPDATE OR DELETE'),
        ('users', 'id', 'INSERT OR UPDATE OR DELETE'),
        ('console_sessions', 'user_id', 'INSERT OR UPDATE OR DELETE'),
        ('callers', 'id', 'INSERT OR UPDATE OR DELETE'),
        ('ports', 'port', 'INSERT OR UPDATE OR DELETE'),
        -- A heartbeat is not a change.
        ('gateways', 'id', 'INSERT OR UPDATE OF url, address, version OR DELETE'),
        ('revoked_credentials', 'number', 'INSERT')
    ) AS list (name, key, events) LOOP
        EXECUTE format(define, 'record_' || followed.name, current_schema(), followed.name,
            format('coalesce(NEW.%1$I, OLD.%1$I)', followed.key));
        EXECUTE format('CREATE TRIGGER changed AFTER %s ON %I FOR EACH ROW EXECUTE FUNCTION %I()',
            followed.events, followed.name, 'record_' || followed.name);
        EXECUTE format('CREATE TRIGGER truncated AFTER TRUNCATE ON %I EXECUTE FUNCTION record_reset()', followed.name);
    END LOOP;
END
$$;

-- Only a restore deletes a revocation that has not expired.
CREATE TRIGGER lost AFTER DELETE ON revoked_credentials FOR EACH ROW
    WHEN (OLD.expires_s IS NULL OR OLD.expires_s > extract(epoch FROM now()) + 1) EXECUTE FUNCTION record_reset();

-- Takes the shared lock of a group's tenant, and returns the group's `change_id`, or NULL if it has been deleted. Unlike
-- the statement that calls it, a volatile function sees what was committed while it waited.
CREATE FUNCTION lock_group(wanted TEXT) RETURNS BIGINT LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(hashtextextended(coalesce(customer, id), 0)) FROM groups WHERE id = wanted;
    RETURN (SELECT coalesce(s.change_id, 0) FROM groups g LEFT JOIN group_states s ON s.group_id = g.id
        WHERE g.id = wanted AND g.deleted_s IS NULL);
END
$$;

-- Rolls back a statement that is a transaction by itself.
CREATE FUNCTION abandon_statement() RETURNS BOOLEAN LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    RAISE 'a lease has met a conflict, which the gateway will handle' USING ERRCODE = 'WR001';
END
$$;
