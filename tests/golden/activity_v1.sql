CREATE TABLE IF NOT EXISTS totals (
  minute           DATETIME NOT NULL,
  queue            TEXT NOT NULL,
  kind             TEXT NOT NULL,
  succeeded        INTEGER NOT NULL DEFAULT 0,
  failed           INTEGER NOT NULL DEFAULT 0,
  total_duration   REAL NOT NULL DEFAULT 0,
  longest_duration REAL NOT NULL DEFAULT 0,
  backlog          INTEGER,
  PRIMARY KEY (minute, queue, kind)
);
CREATE TABLE IF NOT EXISTS workers (
  worker_id  TEXT NOT NULL PRIMARY KEY,
  queues     TEXT NOT NULL,
  started_at DATETIME NOT NULL,
  seen_at    DATETIME NOT NULL,
  stopped_at DATETIME,
  version    TEXT NOT NULL,
  kinds      TEXT,
  schedules  TEXT NOT NULL,
  messages   TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS pauses (
  queue     TEXT NOT NULL PRIMARY KEY,
  reason    TEXT NOT NULL,
  paused_at DATETIME NOT NULL
);
CREATE TABLE IF NOT EXISTS attempts (
  id         INTEGER NOT NULL PRIMARY KEY,
  queue      TEXT NOT NULL,
  message_id INTEGER NOT NULL,
  group_id   TEXT,
  kind       TEXT,
  attempt    INTEGER NOT NULL,
  outcome    TEXT NOT NULL,
  worker_id  TEXT,
  started_at DATETIME NOT NULL,
  duration   REAL,
  error      TEXT,
  traceback  TEXT
);
CREATE INDEX IF NOT EXISTS idx_attempts_message ON attempts (queue, message_id, id);
CREATE INDEX IF NOT EXISTS idx_attempts_outcome ON attempts (queue, outcome, id);
CREATE INDEX IF NOT EXISTS idx_attempts_started ON attempts (started_at);
CREATE INDEX IF NOT EXISTS idx_attempts_failed ON attempts (queue, started_at, id) WHERE outcome <> 'succeeded';
