-- Changes that came with an idempotency key. `key` and `request` are hashes. `answer` is sealed, and NULL until there is one.
CREATE TABLE repeats (
    user_id TEXT NOT NULL,
    key BLOB NOT NULL,
    request BLOB NOT NULL,
    made_ms INTEGER NOT NULL,
    answer TEXT,
    PRIMARY KEY (user_id, key)
) STRICT;
CREATE INDEX repeats_by_time ON repeats (made_ms);
CREATE INDEX repeats_by_user ON repeats (user_id, made_ms);
