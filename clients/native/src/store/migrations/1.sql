-- A `data` column holds the whole row as JSON. The columns next to it exist for lookups.

-- Exactly one row. `secrets` is sealed with the storage key.
CREATE TABLE device (data TEXT NOT NULL, secrets BLOB NOT NULL) STRICT;

CREATE TABLE chats (
  id TEXT PRIMARY KEY,
  needs_read_mark INTEGER NOT NULL,
  -- Null unless the chat is listed.
  sort_key TEXT,
  is_archived INTEGER NOT NULL,
  is_muted INTEGER NOT NULL,
  data TEXT NOT NULL
) STRICT;
CREATE INDEX chat_list ON chats (sort_key) WHERE sort_key NOTNULL;
CREATE INDEX chat_list_by_archived ON chats (is_archived, sort_key) WHERE sort_key NOTNULL;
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

-- A user or group has a row once it has been fetched. `bytes` is the version `stored_id`.
CREATE TABLE avatars (
  id TEXT PRIMARY KEY,
  latest_id TEXT NOT NULL,
  stored_id TEXT NOT NULL,
  bytes BLOB NOT NULL
) STRICT;

CREATE TABLE groups (
  id TEXT PRIMARY KEY,
  only_admins_post INTEGER NOT NULL,
  data TEXT NOT NULL
) STRICT;

-- The groups, profiles and avatars to fetch. `due_at_ms` is 0 until an attempt fails.
CREATE TABLE fetches (
  kind INTEGER, id TEXT,
  due_at_ms INTEGER NOT NULL DEFAULT 0,
  attempts INTEGER NOT NULL DEFAULT 0,
  PRIMARY KEY (kind, id)
) STRICT, WITHOUT ROWID;
CREATE INDEX due_fetches ON fetches (kind, due_at_ms);

-- `sort_key` and `is_unread` take precedence over their values in `data`.
CREATE TABLE messages (
  chat TEXT NOT NULL,
  local_id INTEGER NOT NULL,
  sort_key TEXT NOT NULL,
  is_unread INTEGER NOT NULL,
  timestamp_ms INTEGER NOT NULL,
  awaits_receipt INTEGER NOT NULL,
  folded_text TEXT NOT NULL,
  data TEXT NOT NULL,
  PRIMARY KEY (chat, local_id)
) STRICT;
CREATE INDEX message_order ON messages (chat, sort_key);
CREATE INDEX unread ON messages (chat, sort_key) WHERE is_unread;
CREATE INDEX awaiting_receipts ON messages (chat, local_id) WHERE awaits_receipt;

-- A search scans this index. See docs/internals/decisions/clients.md for why it does not use FTS5.
CREATE INDEX search ON messages (timestamp_ms, sort_key, chat, folded_text);

-- A message has several refs if it was resent after a restore.
CREATE TABLE message_refs (
  chat TEXT, side INTEGER, incarnation INTEGER, seq INTEGER,
  local_id INTEGER NOT NULL,
  PRIMARY KEY (chat, side, incarnation, seq)
) STRICT, WITHOUT ROWID;

-- Reactions, edits and deletions whose message is not in `message_refs` yet.
CREATE TABLE early_revisions (
  chat TEXT, side INTEGER, incarnation INTEGER, seq INTEGER, author TEXT, relation INTEGER,
  text TEXT NOT NULL,
  awaits_response INTEGER NOT NULL,
  version TEXT NOT NULL,
  target TEXT,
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
  chat TEXT, local_id INTEGER,
  data TEXT NOT NULL,
  PRIMARY KEY (chat, local_id)
) STRICT;
CREATE INDEX waiting ON outbox (chat, data ->> 'waits_for', local_id);
CREATE INDEX revisions ON outbox (chat, data ->> '$.payload.Revision.original.local_id', local_id);

-- Former outbox rows without their bodies, for resending after a restore.
CREATE TABLE accepted (
  chat TEXT, local_id INTEGER,
  accepted_at_ms INTEGER NOT NULL,
  data TEXT NOT NULL,
  PRIMARY KEY (chat, local_id)
) STRICT;
CREATE INDEX accepted_by_time ON accepted (accepted_at_ms);

-- Received messages, for recognizing those that their authors resend after a restore. The
-- device is 0 for a message from an archive.
CREATE TABLE dedup (
  sent_at_ms INTEGER, chat TEXT, author TEXT, device INTEGER, id TEXT,
  local_id INTEGER NOT NULL,
  PRIMARY KEY (sent_at_ms, chat, author, device, id)
) STRICT, WITHOUT ROWID;

CREATE TABLE failures (id INTEGER PRIMARY KEY AUTOINCREMENT, data TEXT NOT NULL) STRICT;

-- The ids of calls whose outcome is unknown, by the hash of their arguments.
CREATE TABLE requests (
  hash BLOB PRIMARY KEY,
  id TEXT NOT NULL,
  created_at_ms INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- The contiguous start of each file, or all of it.
CREATE TABLE file_chunks (
  chat TEXT, local_id INTEGER, start INTEGER,
  bytes BLOB NOT NULL,
  PRIMARY KEY (chat, local_id, start)
) STRICT;

CREATE TABLE transfers (
  chat TEXT, local_id INTEGER,
  is_upload INTEGER NOT NULL,
  data TEXT NOT NULL,
  PRIMARY KEY (chat, local_id)
) STRICT;

-- `sealed` is JSON, sealed with the storage key.
CREATE TABLE history_transfers (
  id TEXT PRIMARY KEY,
  is_active INTEGER NOT NULL,
  sealed BLOB NOT NULL
) STRICT;

-- The rows of `roost-encryption`, sealed with the storage key.
CREATE TABLE keyring (
  chat TEXT, name TEXT,
  sealed BLOB NOT NULL,
  PRIMARY KEY (chat, name)
) STRICT;
