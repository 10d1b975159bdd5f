"""The claim of the program that defines the transport."""

SEED_CLAIM = """
SELECT m.seq, m.group_id, m.event
  FROM messages m JOIN groups g ON g.group_id = m.group_id
  WHERE (m.locked_by IS NULL OR m.lock_expiry < :now)
    AND m.group_id NOT IN (
      SELECT group_id FROM messages WHERE locked_by IS NOT NULL AND lock_expiry >= :now)
    AND g.priority >= 0
  ORDER BY g.last_claimed_at ASC, m.seq ASC LIMIT 1
"""
