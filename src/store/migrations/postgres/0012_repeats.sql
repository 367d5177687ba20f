-- Changes that came with an idempotency key. `key` and `request` are hashes. `answer` is sealed, and NULL until there is one.
CREATE TABLE repeats (
    user_id TEXT NOT NULL,
    key BYTEA NOT NULL,
    request BYTEA NOT NULL,
    made_ms BIGINT NOT NULL,
    answer TEXT,
    PRIMARY KEY (user_id, key)
);
CREATE INDEX repeats_by_time ON repeats (made_ms);
CREATE INDEX repeats_by_user ON repeats (user_id, made_ms);
