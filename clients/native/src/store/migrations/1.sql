-- A `data` column holds the whole row as JSON. The columns next to it exist for lookups.

-- Exactly one row. `secrets` is sealed with the storage key.
CREATE TABLE device (data TEXT NOT NULL, secrets BLOB NOT NULL) STRICT;

CREATE TABLE chats (
  id TEXT PRIMARY KEY,
  needs_read_mark INTEGER NOT NULL,
  data TEXT NOT NULL
) STRICT;
CREATE INDEX read_marks ON chats (id) WHERE needs_read_mark;
CREATE INDEX unsynced_chats ON chats (id) WHERE data ->> 'needs_sync';
CREATE INDEX clearing_chats ON chats (id) WHERE data ->> 'clearing_from' NOTNULL;

CREATE TABLE profiles (
  id TEXT PRIMARY KEY,
  -- The folded name of a contact or service account, for detecting impersonation.
  trusted_name TEXT,
  data TEXT NOT NULL
) STRICT;
CREATE INDEX trusted_names ON profiles (trusted_name);

CREATE TABLE messages (
  chat TEXT NOT NULL,
  sort_key INTEGER NOT NULL,
  timestamp_ms INTEGER NOT NULL,
  awaits_receipt INTEGER NOT NULL,
  folded_text TEXT NOT NULL,
  data TEXT NOT NULL,
  PRIMARY KEY (chat, sort_key)
) STRICT;
CREATE INDEX awaiting_receipts ON messages (chat, sort_key) WHERE awaits_receipt;

-- A search scans this index. See docs/internals/decisions/clients.md for why it does not use FTS5.
CREATE INDEX search ON messages (timestamp_ms, sort_key, chat, folded_text);

-- A message has several refs if it was resent after a restore.
CREATE TABLE message_refs (
  chat TEXT, side INTEGER, incarnation INTEGER, seq INTEGER,
  sort_key INTEGER NOT NULL,
  PRIMARY KEY (chat, side, incarnation, seq)
) STRICT, WITHOUT ROWID;

-- Reactions, edits and deletions whose message is not in `message_refs` yet.
CREATE TABLE early_revisions (
  chat TEXT, side INTEGER, incarnation INTEGER, seq INTEGER, author TEXT, relation INTEGER,
  text TEXT NOT NULL,
  awaits_response INTEGER NOT NULL,
  version TEXT NOT NULL,
  PRIMARY KEY (chat, side, incarnation, seq, author, relation)
) STRICT;

-- Receipts are kept, because they can arrive before the message's ref. A watermark starts at 0.
CREATE TABLE receipts (
  chat TEXT, incarnation INTEGER, status INTEGER, last INTEGER,
  first INTEGER NOT NULL,
  PRIMARY KEY (chat, incarnation, status, last)
) STRICT, WITHOUT ROWID;

-- Sends and status queries that have no final response yet.
CREATE TABLE outbox (
  chat TEXT, sort_key INTEGER,
  data TEXT NOT NULL,
  PRIMARY KEY (chat, sort_key)
) STRICT;
CREATE INDEX waiting ON outbox (chat, data ->> 'waits_for', sort_key);
CREATE INDEX revisions ON outbox (chat, data ->> '$.payload.Revision.original.sort_key', sort_key);

-- Former outbox rows without their bodies, for resending after a restore.
CREATE TABLE accepted (
  chat TEXT, sort_key INTEGER,
  accepted_at_ms INTEGER NOT NULL,
  data TEXT NOT NULL,
  PRIMARY KEY (chat, sort_key)
) STRICT;
CREATE INDEX accepted_by_time ON accepted (accepted_at_ms);

-- Received messages, for recognizing those that their authors resend after a restore. The
-- device is 0 for a message from an archive.
CREATE TABLE dedup (
  sent_at_ms INTEGER, chat TEXT, author TEXT, device INTEGER, id TEXT,
  sort_key INTEGER NOT NULL,
  PRIMARY KEY (sent_at_ms, chat, author, device, id)
) STRICT, WITHOUT ROWID;

-- The contiguous start of each file, or all of it.
CREATE TABLE file_chunks (
  chat TEXT, sort_key INTEGER, start INTEGER,
  bytes BLOB NOT NULL,
  PRIMARY KEY (chat, sort_key, start)
) STRICT;

CREATE TABLE transfers (
  chat TEXT, sort_key INTEGER,
  is_upload INTEGER NOT NULL,
  data TEXT NOT NULL,
  PRIMARY KEY (chat, sort_key)
) STRICT;

-- `sealed` is JSON, sealed with the storage key.
CREATE TABLE history_transfers (
  id TEXT PRIMARY KEY,
  is_active INTEGER NOT NULL,
  sealed BLOB NOT NULL
) STRICT;
