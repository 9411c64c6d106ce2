-- +goose Up
-- One row for each request that package replay has recorded.
CREATE TABLE IF NOT EXISTS reqlock_records (
    id         bytea       PRIMARY KEY, -- SHA-256 of the record's name, ":" and the lock key
    state      text        NOT NULL CHECK (state IN ('claimed', 'written', 'dropped')),
    fence      bigint      NOT NULL,    -- the fence of the request that wrote the row
    data       bytea       NOT NULL,    -- in the format of replay/format.go
    expires_at timestamptz NOT NULL
) WITH (vacuum_truncate = false); -- truncation would lock the whole table

CREATE INDEX IF NOT EXISTS reqlock_records_expires_at ON reqlock_records (expires_at);
