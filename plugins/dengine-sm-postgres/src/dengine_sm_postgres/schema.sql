-- The format postgres-log/1. {s} stands for the schema of one log.

CREATE TABLE {s}.log (format text, identity text, created_s bigint, manifest bytea, version bigint);
INSERT INTO {s}.log
  VALUES ('postgres-log/1', gen_random_uuid(), floor(extract(epoch FROM now())), '', 0);

-- The oldest row only holds its place, so that the end of the log is always known.
CREATE TABLE {s}.records (at bigint PRIMARY KEY, key bigint, kind text, data bytea, stored_ms bigint);
INSERT INTO {s}.records VALUES (0, 0, '', '', 0);
CREATE SEQUENCE {s}.blob_ids;
-- Readers ignore a negative number, which marks an unfinished upload.
CREATE TABLE {s}.blobs (id bigint, number int, data bytea, PRIMARY KEY (id, number));
CREATE TABLE {s}.members (name text PRIMARY KEY, address text, at bigint, elapsed_ms bigint, seen timestamptz);
-- Compressing takes longer than writing.
ALTER TABLE {s}.records ALTER data SET STORAGE EXTERNAL;
ALTER TABLE {s}.blobs ALTER data SET STORAGE EXTERNAL;
-- Without this, a publication of the table forbids its updates.
ALTER TABLE {s}.log REPLICA IDENTITY FULL;
