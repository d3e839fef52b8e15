-- Exactly one row.
CREATE TABLE device (
  -- The credentials as JSON, sealed with the storage key. The device number is 0 until sign-up.
  sealed_account BLOB NOT NULL,
  -- The queue position up to which all entries are stored.
  incarnation INTEGER,
  seq INTEGER
) STRICT;

CREATE TABLE messages (
  sort_key INTEGER PRIMARY KEY AUTOINCREMENT,
  chat TEXT NOT NULL,
  author TEXT NOT NULL,
  device INTEGER NOT NULL,
  id TEXT NOT NULL,
  -- Server time of the first send attempt.
  sent_at_ms INTEGER,
  timestamp_ms INTEGER NOT NULL,
  text TEXT NOT NULL,
  -- The message ref.
  incarnation INTEGER,
  seq INTEGER,
  -- Null for an incoming message.
  status TEXT,
  rejection_code TEXT,
  -- Set after missed receipts: 'pending' until a status query is answered, or 'failed' if the
  -- server no longer knows the message.
  status_query TEXT,
  -- A message that its author resends after a restore has the same values.
  UNIQUE (chat, author, device, id, sent_at_ms)
) STRICT;
CREATE INDEX messages_by_chat ON messages (chat, sort_key);
CREATE INDEX messages_by_status ON messages (status, chat, incarnation, seq)
  WHERE status IS NOT NULL;
CREATE INDEX status_queries ON messages (sort_key) WHERE status_query = 'pending';

-- Receipts are kept, because they can arrive before the message's ref. A watermark starts at 0.
CREATE TABLE receipts (
  chat TEXT NOT NULL,
  incarnation INTEGER NOT NULL,
  status TEXT NOT NULL,
  first INTEGER NOT NULL,
  last INTEGER NOT NULL,
  PRIMARY KEY (chat, incarnation, status, first)
) STRICT, WITHOUT ROWID;

-- Entries that this version cannot interpret, in order. The server deletes them once they are
-- acknowledged. `envelope` is null for a gap that ends at `seq`.
CREATE TABLE deferred_entries (
  incarnation INTEGER NOT NULL,
  seq INTEGER NOT NULL,
  envelope BLOB
) STRICT;
