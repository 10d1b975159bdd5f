CREATE TABLE IF NOT EXISTS redeliveries (
  id          INTEGER CONSTRAINT redeliveries_pkey PRIMARY KEY,
  enqueued_at INTEGER
);
CREATE TABLE IF NOT EXISTS redelivery_watermark (
  id             INTEGER CONSTRAINT redelivery_watermark_pkey PRIMARY KEY,
  visible_at     INTEGER,
  schema_version INTEGER
);
INSERT OR IGNORE INTO redelivery_watermark (id, visible_at) VALUES (0, -9e999);
CREATE TABLE IF NOT EXISTS given_back (
  id      INTEGER CONSTRAINT given_back_pkey PRIMARY KEY,
  attempt INTEGER
);
CREATE INDEX IF NOT EXISTS idx_redeliveries ON redeliveries (enqueued_at, id);
CREATE INDEX IF NOT EXISTS idx_messages_fresh ON messages (enqueued_at, id) WHERE visible_at = enqueued_at;
CREATE INDEX IF NOT EXISTS idx_messages_again ON messages (visible_at, enqueued_at)
  WHERE visible_at <> enqueued_at;
CREATE TRIGGER IF NOT EXISTS redeliveries_insert AFTER INSERT ON messages
  WHEN NEW.visible_at <> NEW.enqueued_at OR EXISTS (SELECT 1 FROM redeliveries WHERE id = NEW.id)
BEGIN
  DELETE FROM redeliveries WHERE id = NEW.id;
  INSERT INTO redeliveries (id, enqueued_at) SELECT NEW.id, NEW.enqueued_at FROM redelivery_watermark
    WHERE NEW.visible_at <> NEW.enqueued_at AND NEW.visible_at <= visible_at;
END;
CREATE TRIGGER IF NOT EXISTS redeliveries_update AFTER UPDATE ON messages
  WHEN EXISTS (SELECT 1 FROM redeliveries WHERE id = OLD.id)
    OR NEW.visible_at <= (SELECT visible_at FROM redelivery_watermark) OR NEW.id <> OLD.id
BEGIN
  DELETE FROM redeliveries WHERE id = OLD.id;
  DELETE FROM redeliveries WHERE id = NEW.id;
  INSERT INTO redeliveries (id, enqueued_at) SELECT NEW.id, NEW.enqueued_at FROM redelivery_watermark
    WHERE NEW.visible_at <> NEW.enqueued_at AND NEW.visible_at <= visible_at;
END;
CREATE TABLE IF NOT EXISTS dead_letters (
  id           INTEGER CONSTRAINT dead_letters_pkey PRIMARY KEY,
  payload_type TEXT NOT NULL,
  payload_data TEXT NOT NULL,
  enqueued_at  INTEGER NOT NULL,
  attempts     INTEGER NOT NULL,
  reason       TEXT NOT NULL,
  dead_at      INTEGER NOT NULL
);
