-- What a repair has put in the place of the original, so that a rebuild does so again; NULL for gaps.
ALTER TABLE consumer_repairs ADD COLUMN replacement jsonb;
-- It was parked when the consumer's state was cleared, so it had not been applied.
ALTER TABLE consumer_parked ADD COLUMN was_waiting boolean NOT NULL DEFAULT false;
-- The oldest event that the consumer had had when its state was cleared.
ALTER TABLE consumer_rebuild_locks ADD COLUMN first_event text;
-- How far its aggregates were then: what the log has up to there is applied for the second time.
CREATE TABLE consumer_former_positions (
  consumer_name text NOT NULL,
  aggregate_type text NOT NULL,
  aggregate_id text NOT NULL,
  last_sequence bigint NOT NULL,
  PRIMARY KEY (consumer_name, aggregate_type, aggregate_id)
);
