-- Adds `AUTOINCREMENT` to the key of an existing SQLite table, by copying the table. Adapt the names and columns.
-- Stop the service first. Afterwards, create the indexes and triggers of the table again.
PRAGMA foreign_keys = OFF; -- Otherwise `DROP TABLE` deletes children. This has no effect inside a transaction.
PRAGMA legacy_alter_table = ON; -- Otherwise a view of the table prevents the renaming.
BEGIN IMMEDIATE;
CREATE TABLE new_orders (id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, total_cents INTEGER NOT NULL);
-- Start the counter above the keys of deleted rows. A sequence's ID can begin with a tenant and a slash.
INSERT INTO sqlite_sequence (name, seq)
SELECT 'new_orders', COALESCE(max(CAST(id AS INTEGER)), 0) FROM (
  SELECT substr(sequence_id, length(rtrim(sequence_id, '0123456789')) + 1) AS id
  FROM outbox_sequences WHERE sequence_name = 'order'
  UNION ALL SELECT aggregate_id FROM outbox_events WHERE aggregate_type = 'order'
);
INSERT INTO new_orders (id, total_cents) SELECT id, total_cents FROM orders;
DROP TABLE orders;
ALTER TABLE new_orders RENAME TO orders;
COMMIT;
PRAGMA legacy_alter_table = OFF;
PRAGMA foreign_keys = ON;
