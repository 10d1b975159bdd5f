ALTER TABLE attempts ADD COLUMN data TEXT;
ALTER TABLE attempts ADD COLUMN sent_at DATETIME;
CREATE TABLE IF NOT EXISTS calls (
	queue TEXT NOT NULL, 
	message_id BIGINT NOT NULL, 
	kind TEXT, 
	group_id TEXT, 
	state TEXT NOT NULL, 
	data TEXT, 
	attempts BIGINT NOT NULL, 
	sent_at DATETIME, 
	finished_at DATETIME NOT NULL, 
	kept_until DATETIME NOT NULL, 
	was_running BOOLEAN NOT NULL, 
	PRIMARY KEY (queue, message_id)
);
CREATE INDEX IF NOT EXISTS idx_calls_kept ON calls (kept_until);
CREATE INDEX IF NOT EXISTS idx_calls_running ON calls (was_running, message_id);
CREATE TABLE IF NOT EXISTS parked (
	queue TEXT NOT NULL, 
	message_id BIGINT NOT NULL, 
	kind TEXT NOT NULL, 
	reason TEXT NOT NULL, 
	"key" TEXT NOT NULL, 
	waits_for TEXT NOT NULL, 
	witness BIGINT, 
	calls TEXT, 
	until DOUBLE NOT NULL, 
	PRIMARY KEY (queue, message_id)
);
CREATE INDEX IF NOT EXISTS idx_parked_reason ON parked (reason, "key", queue, message_id);
CREATE TABLE IF NOT EXISTS starts (
	"key" TEXT NOT NULL, 
	token TEXT NOT NULL, 
	queue TEXT NOT NULL, 
	message_id BIGINT NOT NULL, 
	has_place BOOLEAN NOT NULL, 
	started_at DOUBLE NOT NULL, 
	kept_until DOUBLE NOT NULL, 
	PRIMARY KEY ("key", token, queue)
);
CREATE INDEX IF NOT EXISTS idx_starts_places ON starts (has_place, "key");
CREATE INDEX IF NOT EXISTS idx_starts_recent ON starts ("key", started_at);
CREATE TABLE IF NOT EXISTS steps (
	queue TEXT NOT NULL, 
	message_id BIGINT NOT NULL, 
	name TEXT NOT NULL, 
	kind TEXT NOT NULL, 
	result TEXT, 
	until DOUBLE, 
	kept_at DOUBLE NOT NULL, 
	PRIMARY KEY (queue, message_id, name)
);
CREATE TABLE IF NOT EXISTS signals (
	name TEXT NOT NULL, 
	value TEXT NOT NULL, 
	kept_until DOUBLE NOT NULL, 
	PRIMARY KEY (name)
);
CREATE INDEX IF NOT EXISTS idx_signals_kept ON signals (kept_until);
