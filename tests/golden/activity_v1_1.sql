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
