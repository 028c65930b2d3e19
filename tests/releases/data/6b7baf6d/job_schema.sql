-- Version 1. Only an empty database runs this file, so it must not change after its release.

-- One row. Gateways refuse a store whose version is newer than theirs.
CREATE TABLE mosec_store (
    id TEXT PRIMARY KEY,
    version BIGINT NOT NULL
);

CREATE TABLE mosec_counters (
    kind TEXT NOT NULL,
    name TEXT NOT NULL,
    value BIGINT NOT NULL,
    PRIMARY KEY (kind, name)
);

CREATE TABLE mosec_jobs (
    seq BIGINT PRIMARY KEY,
    id TEXT NOT NULL,
    route TEXT NOT NULL,
    owner TEXT NOT NULL,
    status TEXT NOT NULL DEFAULT 'queued',
    -- 0 for single jobs, and 1 for lines of batches.
    lane BIGINT NOT NULL,
    -- The order in the lane. The single jobs of a route have consecutive tickets.
    ticket BIGINT NOT NULL,
    attempt BIGINT NOT NULL DEFAULT 0,
    max_attempts BIGINT NOT NULL,
    runner BIGINT,
    -- Identifies the claim that may store the result, or that has stored it.
    token BIGINT,
    progress BIGINT,
    created BIGINT NOT NULL,
    -- When a worker began the job. Its status is 'running' from its claim, which may be much earlier.
    started BIGINT,
    finished BIGINT,
    -- When an unfinished job fails, or a finished one is deleted.
    expires BIGINT,
    -- NULL for lines, which their batch deletes.
    keep BIGINT,
    idempotency_key TEXT,
    content_hash TEXT,
    webhook TEXT,
    batch TEXT,
    line BIGINT,
    custom_id TEXT
);
CREATE UNIQUE INDEX mosec_jobs_by_id ON mosec_jobs (id) WHERE batch IS NULL;
CREATE UNIQUE INDEX mosec_jobs_by_key ON mosec_jobs (idempotency_key) WHERE idempotency_key IS NOT NULL;
CREATE INDEX mosec_jobs_by_line ON mosec_jobs (batch, line) WHERE batch IS NOT NULL;
CREATE INDEX mosec_jobs_unfinished_lines ON mosec_jobs (batch, expires) WHERE batch IS NOT NULL AND expires IS NOT NULL;
CREATE INDEX mosec_jobs_by_expiry ON mosec_jobs (expires) WHERE expires IS NOT NULL;
CREATE INDEX mosec_jobs_queued ON mosec_jobs (route, lane, ticket) WHERE status = 'queued';
CREATE INDEX mosec_jobs_running ON mosec_jobs (route) WHERE status = 'running';

-- The request of a job, until its response replaces it. In mosec_jobs, SQLite would rewrite it with each update.
CREATE TABLE mosec_messages (
    seq BIGINT PRIMARY KEY,
    -- NULL for a request. Otherwise an HTTP status, or -1 (cancelled), -2 (expired) or -3 (interrupted).
    code BIGINT,
    size BIGINT NOT NULL,
    head BYTEA NOT NULL,
    body BYTEA NOT NULL
);

CREATE TABLE mosec_runners (
    id BIGINT PRIMARY KEY,
    renewed BIGINT NOT NULL,
    lease BIGINT NOT NULL,
    -- When a gateway without a lease last proved that the store takes writes.
    watched BIGINT
);

CREATE TABLE mosec_services (
    name TEXT PRIMARY KEY,
    renewed BIGINT NOT NULL
);

CREATE TABLE mosec_webhooks (
    job TEXT PRIMARY KEY,
    url TEXT NOT NULL,
    status TEXT NOT NULL,
    tries BIGINT NOT NULL DEFAULT 0,
    created BIGINT NOT NULL,
    due BIGINT NOT NULL
);
CREATE INDEX mosec_webhooks_by_time ON mosec_webhooks (due);
-- A file is hidden while it is written. Deleting it sets `expires` and `bytes` to 0.
CREATE TABLE mosec_files (
    id TEXT PRIMARY KEY,
    owner TEXT NOT NULL,
    name TEXT NOT NULL DEFAULT '',
    purpose TEXT NOT NULL,
    bytes BIGINT NOT NULL DEFAULT 0,
    is_visible BIGINT NOT NULL DEFAULT 0,
    created BIGINT NOT NULL,
    expires BIGINT NOT NULL
);
CREATE INDEX mosec_files_by_owner ON mosec_files (owner, id);
CREATE INDEX mosec_files_by_expiry ON mosec_files (expires);

CREATE TABLE mosec_file_chunks (
    file TEXT NOT NULL,
    start BIGINT NOT NULL,
    data BYTEA NOT NULL,
    PRIMARY KEY (file, start)
);

-- `checked`, `fed` and `written` count the lines that have become parts, jobs and results.
CREATE TABLE mosec_batches (
    id TEXT PRIMARY KEY,
    owner TEXT NOT NULL,
    request TEXT NOT NULL,
    -- Gateways of 0.3.0 empty it once the file has been checked.
    routes TEXT NOT NULL,
    input_file TEXT NOT NULL,
    output_file TEXT NOT NULL,
    error_file TEXT NOT NULL,
    reserved_bytes BIGINT NOT NULL,
    checked BIGINT NOT NULL DEFAULT 0,
    fed BIGINT NOT NULL DEFAULT 0,
    written BIGINT NOT NULL DEFAULT 0,
    ending TEXT,
    created BIGINT NOT NULL,
    expires BIGINT NOT NULL,
    last_check BIGINT NOT NULL DEFAULT 0,
    started BIGINT,
    stopped BIGINT,
    finished BIGINT,
    kept_until BIGINT
);
CREATE INDEX mosec_batches_by_owner ON mosec_batches (owner, id);
CREATE INDEX mosec_batches_by_input ON mosec_batches (input_file);
CREATE INDEX mosec_batches_by_end ON mosec_batches (kept_until);

-- `start` is the number of lines in the earlier parts.
CREATE TABLE mosec_batch_parts (
    batch TEXT NOT NULL,
    start BIGINT NOT NULL,
    data BYTEA NOT NULL,
    PRIMARY KEY (batch, start)
);
