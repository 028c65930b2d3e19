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
