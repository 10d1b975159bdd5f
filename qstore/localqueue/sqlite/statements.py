"""The statements of the queue on SQLite. `qstore.formats.redeliveries` explains the side tables.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
`docs/sql.md` shows the main statements in full, as the database receives them.
"""

from qstore.backends.dialects import DIALECTS
from qstore.backends.sql import SCHEMA_VERSION, BatchStatement, Statement
from qstore.queues import states
from qstore.queues.ids import IN_LIST, range_or_list

SEND = Statement("""
    INSERT INTO {messages} (payload_type, payload_data, enqueued_at, visible_at, attempt)
    VALUES (:payload_type, :payload_data, :now, :visible_at, 0)
""")

SEND_MANY = BatchStatement(
    "INSERT INTO {messages} (payload_type, payload_data, enqueued_at, visible_at, attempt) VALUES <rows> RETURNING id",
    row="(?, ?, ?, ?, 0)",
)

# SQLite could also use idx_messages_visible here, but it would then read all new messages. If `redeliveries` is empty,
# no message is below the watermark, unless another program has emptied the table. So all of them are read again.
_BEYOND_WATERMARK = """{messages} INDEXED BY {idx_messages_again} WHERE visible_at <> enqueued_at
        AND visible_at > coalesce((SELECT visible_at FROM {redelivery_watermark}
          WHERE EXISTS (SELECT 1 FROM {redeliveries} INDEXED BY {idx_redeliveries})), -9e999) AND visible_at <= :now"""

# Returns no rows if the watermark has to move first. `redeliveries` can contain a message that was deleted. Then
# `message_exists` is 0. SQLite merges the two sorted parts without a temporary b-tree. EXISTS looks up each message.
# For a join, SQLite would build a Bloom filter of the whole table after an ANALYZE.
DUE = Statement(f"""
    SELECT id, message_exists FROM (
      SELECT enqueued_at, id, 1 AS message_exists FROM {{messages}} INDEXED BY {{idx_messages_fresh}}
        WHERE visible_at = enqueued_at AND enqueued_at <= :now
      UNION ALL
      SELECT r.enqueued_at, r.id, EXISTS (SELECT 1 FROM {{messages}} AS m WHERE m.id = r.id)
        FROM {{redeliveries}} AS r INDEXED BY {{idx_redeliveries}}
      ORDER BY enqueued_at, id LIMIT :max_messages)
    WHERE EXISTS (SELECT 1 FROM {{redelivery_watermark}}
        WHERE visible_at <= :now AND schema_version = :schema_version)
      AND NOT EXISTS (SELECT 1 FROM {_BEYOND_WATERMARK})
""")

# Has the schema changed? Is the watermark in the future? Are there due messages beyond the watermark?
NEEDS_REFRESH = Statement(f"""
    SELECT NOT EXISTS (SELECT 1 FROM {{redelivery_watermark}} WHERE schema_version = {SCHEMA_VERSION}),
           EXISTS (SELECT 1 FROM {{redelivery_watermark}} WHERE visible_at > :now),
           EXISTS (SELECT 1 FROM {_BEYOND_WATERMARK})
""")

# SQLite sorts text after every number, so `visible_at < ''` omits text that another program has stored.
NEXT_VISIBLE = Statement("""
    SELECT visible_at FROM {messages} INDEXED BY {idx_messages_again}
      WHERE visible_at <> enqueued_at AND visible_at > :now AND visible_at < '' ORDER BY visible_at LIMIT 1
""")

# The epoch seconds at which the first message is visible.
FIRST_DUE = """nullif(min(
    coalesce((SELECT enqueued_at FROM {messages} INDEXED BY {idx_messages_fresh}
      WHERE visible_at = enqueued_at AND enqueued_at < '' ORDER BY enqueued_at LIMIT 1), 9e999),
    coalesce((SELECT visible_at FROM {messages} INDEXED BY {idx_messages_again}
      WHERE visible_at <> enqueued_at AND visible_at < '' ORDER BY visible_at LIMIT 1), 9e999)), 9e999) / 1000.0"""

SCHEMA_CHECKED = Statement(f"""
    INSERT INTO {{redelivery_watermark}} (id, visible_at, schema_version) VALUES (0, -9e999, {SCHEMA_VERSION})
      ON CONFLICT (id) DO UPDATE SET schema_version = excluded.schema_version
""")

_SET_WATERMARK = Statement("UPDATE {redelivery_watermark} SET visible_at = :now")

REWIND_WATERMARK = (
    Statement("""
        DELETE FROM {redeliveries}
          WHERE (SELECT m.visible_at FROM {messages} AS m WHERE m.id = {redeliveries}.id) > :now
    """),
    _SET_WATERMARK,
)

ADVANCE_WATERMARK = (
    Statement(
        f"INSERT OR REPLACE INTO {{redeliveries}} (id, enqueued_at) SELECT id, enqueued_at FROM {_BEYOND_WATERMARK}"
    ),
    _SET_WATERMARK,
)

FORGET_DELETED = Statement("""
    DELETE FROM {redeliveries}
      WHERE id IN (SELECT id FROM {redeliveries} INDEXED BY {idx_redeliveries} ORDER BY enqueued_at, id LIMIT :limit)
        AND NOT EXISTS (SELECT 1 FROM {messages} AS m WHERE m.id = {redeliveries}.id)
""")

# Payloads are read as bytes. So a payload that is not UTF-8 raises an error only when it is decoded. The last value is
# whether the previous worker gave the message back: 1 if so, and NULL if `given_back` has no row. It is 0 after
# MARK_STILL_EXPIRED, and for an outdated row, such as that of an earlier message with this id.
# Another program can have written any value. The driver would fail on a text that is not UTF-8.
RECEIVE = Statement("""
    UPDATE {messages}
    SET visible_at = :visible_at, attempt = attempt + 1,
    receipt_handle = :receipt WHERE id = :id
    RETURNING CAST(payload_type AS BLOB), CAST(payload_data AS BLOB), attempt,
      CASE typeof(enqueued_at) WHEN 'integer' THEN enqueued_at END,
      (SELECT g.attempt = {messages}.attempt - 1 FROM {given_back} AS g WHERE g.id = :id)
""")

# The parameters are `visible_at`, the first 24 characters of a UUID, and the ids.
RECEIVE_MANY = BatchStatement("""
    UPDATE {messages} SET visible_at = ?, attempt = attempt + 1, receipt_handle = ? || lower(hex(randomblob(6)))
    WHERE id IN (<rows>)
    RETURNING id, receipt_handle, CAST(payload_type AS BLOB), CAST(payload_data AS BLOB), attempt,
      CASE typeof(enqueued_at) WHEN 'integer' THEN enqueued_at END
""")

TAKE_GIVEN_BACK = BatchStatement("DELETE FROM {given_back} WHERE id IN (<rows>) RETURNING id, attempt")

ACK = Statement("DELETE FROM {messages} WHERE id = :id AND receipt_handle = :receipt")

HIDE = Statement("UPDATE {messages} SET visible_at = :visible_at WHERE id = :id AND receipt_handle = :receipt")

_IS_HELD = "NOT EXISTS (SELECT 1 FROM {given_back} AS g WHERE g.id = :id AND abs(g.attempt) = {messages}.attempt)"

ACK_HELD = Statement(f"{ACK.text} AND {_IS_HELD}")

# The caller compares the receipts, and raises an error if one differs. That undoes the statement.
_ACK_MANY = "DELETE FROM {{messages}} WHERE id IN (<rows>) AND {} RETURNING id, CAST(receipt_handle AS BLOB)"

ACK_MANY = BatchStatement(_ACK_MANY.format("1 = 1"))

ACK_MANY_HELD = BatchStatement(_ACK_MANY.format(_IS_HELD.replace(":id", "{messages}.id")))

HIDE_HELD = Statement(f"{HIDE.text} AND {_IS_HELD}")

HIDE_AND_REWRITE_HELD = Statement(f"""
    UPDATE {{messages}} SET visible_at = :visible_at, payload_data = :payload_data
      WHERE id = :id AND receipt_handle = :receipt AND {_IS_HELD}
""")

# Takes the number of deliveries from the message, because a receipt does not contain it.
MARK_GIVEN_BACK = Statement(
    "INSERT OR REPLACE INTO {given_back} (id, attempt) SELECT id, attempt FROM {messages} WHERE id = :id"
)

# A negative number: no worker holds the message, but the visibility timeout of the last delivery that counts expired.
MARK_STILL_EXPIRED = Statement(
    "INSERT OR REPLACE INTO {given_back} (id, attempt) SELECT id, -attempt FROM {messages} WHERE id = :id"
)

FORGET_GIVEN_BACK = Statement("DELETE FROM {given_back} WHERE id = :id")

# A message can be acked after a nack, and other programs can receive it. Then its row remains. Each nack adds a row and
# removes up to two outdated rows.
FORGET_OUTDATED = Statement("""
    DELETE FROM {given_back} WHERE id IN (SELECT id FROM {given_back} ORDER BY id LIMIT 2)
      AND NOT EXISTS (
        SELECT 1 FROM {messages} AS m WHERE m.id = {given_back}.id AND m.attempt = abs({given_back}.attempt))
""")

RELEASE = Statement("UPDATE {messages} SET visible_at = :now WHERE id = :id AND visible_at > :now")

_STATE = states.in_localqueue(":now", states.given_back(DIALECTS["sqlite"]))

MAKE_DUE = Statement(f"""
    UPDATE {{messages}} SET visible_at = :now
      WHERE id {IN_LIST} AND {_STATE.replace("m.id", "{messages}.id")} = 'delayed'
""")

DELETE = Statement("DELETE FROM {messages} WHERE id = :id")

DELETE_MANY = Statement(f"DELETE FROM {{messages}} WHERE id {IN_LIST}")

# If another program has copied a dead letter to the queue, its id is in use, and the new dead letter gets another one.
DEAD_LETTER = Statement("""
    INSERT INTO {dead_letters} (id, payload_type, payload_data, enqueued_at, attempts, reason, dead_at)
    SELECT iif(id IN (SELECT id FROM {dead_letters}), (SELECT max(id) + 1 FROM {dead_letters}), id),
        payload_type, payload_data, enqueued_at, attempt, :reason, :now
      FROM {messages} WHERE id = :id AND receipt_handle = :receipt
""")

# With visible_at = enqueued_at, the message counts as a new one, and has its old position.
REDRIVE = range_or_list("""
    INSERT INTO {messages} (id, payload_type, payload_data, enqueued_at, visible_at, attempt)
    SELECT id, payload_type, payload_data, enqueued_at, min(enqueued_at, :now), 0
      FROM {dead_letters} AS d
      WHERE id <chosen> AND NOT EXISTS (SELECT 1 FROM {messages} AS m WHERE m.id = d.id)
    RETURNING id
""")

DELETE_DEAD_LETTERS = range_or_list("DELETE FROM {dead_letters} WHERE id <chosen>")

UNDO_RECEIVE = Statement("""
    UPDATE {messages} SET visible_at = :visible_at, attempt = attempt - 1,
      receipt_handle = CASE WHEN attempt > 1 THEN receipt_handle END
    WHERE id = :id AND receipt_handle = :receipt AND attempt = :attempt
""")

EXISTS = Statement("SELECT 1 FROM {messages} WHERE id = :id")

PEEK = range_or_list(f"""
    SELECT id, attempt, {_STATE} = 'in flight', CAST(payload_type AS BLOB), CAST(payload_data AS BLOB)
      FROM {{messages}} AS m WHERE id <chosen> ORDER BY id LIMIT :limit
""")

PURGE = Statement("DELETE FROM {messages}")

PURGE_SIDE_TABLES = (Statement("DELETE FROM {redeliveries}"), Statement("DELETE FROM {given_back}"))

REWRITE = Statement("""
    UPDATE {messages} SET payload_type = :payload_type, payload_data = :payload_data WHERE id = :id AND attempt = 0
""")

DELAY_UNTIL = Statement("UPDATE {messages} SET visible_at = :visible_at WHERE id = :id AND attempt = 0")
