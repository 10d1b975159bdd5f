CREATE TABLE IF NOT EXISTS group_schedule (
  id              INTEGER CONSTRAINT group_schedule_pkey PRIMARY KEY,
  group_id        TEXT CONSTRAINT group_schedule_group_id_key UNIQUE,
  head_seq        INTEGER,
  locked_until    REAL,
  locked_count    INTEGER,
  priority        INTEGER,
  last_claimed_at REAL,
  tried_seq       INTEGER,
  attempts        INTEGER,
  schema_version  INTEGER
);
INSERT OR IGNORE INTO group_schedule (id, last_claimed_at) VALUES (0, 0.0);
CREATE INDEX IF NOT EXISTS idx_group_schedule
  ON group_schedule (locked_until DESC, priority, last_claimed_at, head_seq) WHERE head_seq IS NOT NULL;
CREATE INDEX IF NOT EXISTS idx_drained_groups ON group_schedule (last_claimed_at) WHERE head_seq IS NULL AND priority IS NULL AND last_claimed_at IS NOT NULL AND group_id IS NOT NULL;
CREATE INDEX IF NOT EXISTS idx_messages_group ON messages (group_id);
CREATE TRIGGER IF NOT EXISTS schedule_message_insert AFTER INSERT ON messages
  WHEN NEW.locked_by IS NOT NULL
    OR NOT EXISTS (SELECT 1 FROM group_schedule WHERE group_id = NEW.group_id AND head_seq < NEW.seq)
BEGIN
  UPDATE group_schedule SET head_seq = NEW.seq, locked_until = iif(NEW.locked_by IS NULL, locked_until, -9e999)
    WHERE group_id = NEW.group_id;
  INSERT INTO group_schedule (group_id, head_seq, locked_until, locked_count)
    SELECT NEW.group_id, NEW.seq, iif(NEW.locked_by IS NULL, NULL, -9e999), 0 WHERE changes() = 0;
END;
CREATE TRIGGER IF NOT EXISTS schedule_message_lock AFTER UPDATE ON messages
  WHEN NEW.seq IS OLD.seq AND NEW.group_id IS OLD.group_id
    AND (OLD.locked_by IS NULL OR OLD.lock_expiry IS NOT NULL) AND (NEW.locked_by IS NULL OR NEW.lock_expiry IS NOT NULL)
    AND (OLD.locked_by IS NOT NULL OR NEW.locked_by IS NOT NULL)
BEGIN
  UPDATE group_schedule
    SET locked_count = locked_count - (OLD.locked_by IS NOT NULL) + (NEW.locked_by IS NOT NULL),
        locked_until = CASE WHEN locked_count > (OLD.locked_by IS NOT NULL) THEN -9e999
                            WHEN NEW.locked_by IS NOT NULL THEN NEW.lock_expiry END
    WHERE group_id = NEW.group_id AND locked_until IS NOT -9e999;
END;
CREATE TRIGGER IF NOT EXISTS schedule_message_delete AFTER DELETE ON messages
  WHEN (OLD.locked_by IS NULL OR OLD.lock_expiry IS NOT NULL)
    AND (OLD.locked_by IS NOT NULL
      OR EXISTS (SELECT 1 FROM group_schedule WHERE group_id = OLD.group_id AND head_seq >= OLD.seq))
BEGIN
  UPDATE group_schedule
    SET head_seq = (SELECT f.seq FROM messages AS f WHERE f.group_id = OLD.group_id
        AND (SELECT (m.locked_by IS NULL OR m.lock_expiry IS NOT NULL) FROM messages AS m WHERE m.seq = f.seq)
      ORDER BY f.seq LIMIT 1),
        locked_count = locked_count - (OLD.locked_by IS NOT NULL),
        locked_until = CASE WHEN OLD.locked_by IS NULL THEN locked_until WHEN locked_count > 1 THEN -9e999 END
    WHERE group_id = OLD.group_id AND locked_until IS NOT -9e999;
  DELETE FROM group_schedule WHERE group_id = OLD.group_id AND head_seq IS NULL AND priority IS NULL;
END;
CREATE TRIGGER IF NOT EXISTS schedule_message_move AFTER UPDATE ON messages
  WHEN NOT (NEW.seq IS OLD.seq AND NEW.group_id IS OLD.group_id
    AND (OLD.locked_by IS NULL OR OLD.lock_expiry IS NOT NULL) AND (NEW.locked_by IS NULL OR NEW.lock_expiry IS NOT NULL))
BEGIN
  UPDATE group_schedule SET locked_until = -9e999, head_seq = coalesce(head_seq, 0) WHERE group_id = OLD.group_id;
  UPDATE group_schedule SET locked_until = -9e999, head_seq = coalesce(head_seq, 0) WHERE group_id = NEW.group_id;
  INSERT INTO group_schedule (group_id, head_seq, locked_until) SELECT NEW.group_id, 0, -9e999 WHERE changes() = 0;
END;
CREATE TRIGGER IF NOT EXISTS schedule_message_replace BEFORE INSERT ON messages
  WHEN EXISTS (SELECT 1 FROM messages WHERE seq = NEW.seq)
BEGIN
  UPDATE group_schedule SET locked_until = -9e999, head_seq = coalesce(head_seq, 0) WHERE group_id = (SELECT group_id FROM messages WHERE seq = NEW.seq);
END;
CREATE TRIGGER IF NOT EXISTS schedule_message_renumber BEFORE UPDATE OF seq ON messages
  WHEN NEW.seq IS NOT OLD.seq AND EXISTS (SELECT 1 FROM messages WHERE seq = NEW.seq)
BEGIN
  UPDATE group_schedule SET locked_until = -9e999, head_seq = coalesce(head_seq, 0) WHERE group_id = (SELECT group_id FROM messages WHERE seq = NEW.seq);
END;
CREATE TRIGGER IF NOT EXISTS schedule_group_insert AFTER INSERT ON groups
BEGIN
  UPDATE group_schedule
    SET last_claimed_at = NEW.last_claimed_at, priority = CASE WHEN NEW.priority >= 4 THEN 4 WHEN NEW.priority >= 0 THEN CAST(NEW.priority AS INTEGER) ELSE -2 END
    WHERE group_id = NEW.group_id;
  INSERT INTO group_schedule (group_id, locked_count, priority, last_claimed_at)
    SELECT NEW.group_id, 0, CASE WHEN NEW.priority >= 4 THEN 4 WHEN NEW.priority >= 0 THEN CAST(NEW.priority AS INTEGER) ELSE -2 END, NEW.last_claimed_at
    WHERE NEW.group_id IS NOT NULL AND changes() = 0;
  UPDATE group_schedule SET last_claimed_at = NEW.last_claimed_at
    WHERE id = 0 AND last_claimed_at < NEW.last_claimed_at;
END;
CREATE TRIGGER IF NOT EXISTS schedule_group_update AFTER UPDATE ON groups
  WHEN NEW.group_id IS OLD.group_id
BEGIN
  UPDATE group_schedule
    SET last_claimed_at = NEW.last_claimed_at, priority = CASE WHEN NEW.priority >= 4 THEN 4 WHEN NEW.priority >= 0 THEN CAST(NEW.priority AS INTEGER) ELSE -2 END
    WHERE group_id = NEW.group_id;
  UPDATE group_schedule SET last_claimed_at = NEW.last_claimed_at
    WHERE id = 0 AND last_claimed_at < NEW.last_claimed_at;
  DELETE FROM group_schedule WHERE head_seq IS NULL AND priority IS NULL AND last_claimed_at IS NOT NULL AND group_id IS NOT NULL AND last_claimed_at <= OLD.last_claimed_at;
END;
CREATE TRIGGER IF NOT EXISTS schedule_group_rename AFTER UPDATE OF group_id ON groups
  WHEN NEW.group_id IS NOT OLD.group_id
BEGIN
  DELETE FROM group_schedule WHERE group_id = OLD.group_id AND head_seq IS NULL
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 0
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at)
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 1
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at)
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 2
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at)
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 3
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at)
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 4
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at);
  UPDATE group_schedule SET priority = NULL, tried_seq = NULL,
      last_claimed_at = iif(head_seq IS NULL, last_claimed_at, NULL)
    WHERE group_id = OLD.group_id;
  DELETE FROM group_schedule WHERE head_seq IS NULL AND priority IS NULL AND last_claimed_at IS NOT NULL AND group_id IS NOT NULL AND last_claimed_at <= OLD.last_claimed_at - iif(
    EXISTS (SELECT 1 FROM group_schedule WHERE group_id = OLD.group_id AND head_seq IS NULL), 600, 0);
  UPDATE group_schedule
    SET last_claimed_at = NEW.last_claimed_at, priority = CASE WHEN NEW.priority >= 4 THEN 4 WHEN NEW.priority >= 0 THEN CAST(NEW.priority AS INTEGER) ELSE -2 END
    WHERE group_id = NEW.group_id;
  INSERT INTO group_schedule (group_id, locked_count, priority, last_claimed_at)
    SELECT NEW.group_id, 0, CASE WHEN NEW.priority >= 4 THEN 4 WHEN NEW.priority >= 0 THEN CAST(NEW.priority AS INTEGER) ELSE -2 END, NEW.last_claimed_at
    WHERE NEW.group_id IS NOT NULL AND changes() = 0;
  UPDATE group_schedule SET last_claimed_at = NEW.last_claimed_at
    WHERE id = 0 AND last_claimed_at < NEW.last_claimed_at;
END;
CREATE TRIGGER IF NOT EXISTS schedule_group_delete AFTER DELETE ON groups
BEGIN
  DELETE FROM group_schedule WHERE group_id = OLD.group_id AND head_seq IS NULL
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 0
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at)
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 1
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at)
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 2
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at)
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 3
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at)
    AND NOT EXISTS (SELECT 1 FROM group_schedule AS w
      WHERE w.head_seq IS NOT NULL AND w.locked_until IS NULL AND w.priority = 4
        AND w.last_claimed_at > 0 AND w.last_claimed_at < OLD.last_claimed_at);
  UPDATE group_schedule SET priority = NULL, tried_seq = NULL,
      last_claimed_at = iif(head_seq IS NULL, last_claimed_at, NULL)
    WHERE group_id = OLD.group_id;
  DELETE FROM group_schedule WHERE head_seq IS NULL AND priority IS NULL AND last_claimed_at IS NOT NULL AND group_id IS NOT NULL AND last_claimed_at <= OLD.last_claimed_at - iif(
    EXISTS (SELECT 1 FROM group_schedule WHERE group_id = OLD.group_id AND head_seq IS NULL), 600, 0);
END;
CREATE TABLE IF NOT EXISTS dead_letters (
  seq      INTEGER CONSTRAINT dead_letters_pkey PRIMARY KEY,
  group_id TEXT NOT NULL,
  event    TEXT NOT NULL,
  priority INTEGER NOT NULL,
  attempts INTEGER NOT NULL,
  reason   TEXT NOT NULL,
  dead_at  REAL NOT NULL
);
