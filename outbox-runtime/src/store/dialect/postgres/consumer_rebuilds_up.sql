-- Ids are text here as everywhere else, so that one statement reads them.
-- One row for each consumer: every delivery holds it with a shared lock, a rebuild closes it.
CREATE TABLE consumer_rebuild_locks (
  consumer_name text PRIMARY KEY NOT NULL,
  -- The rebuild that has closed it.
  closed_by text,
  -- The rebuild that has opened it again.
  last_rebuild text
);
-- Who wants the consumer to itself: while its row stands, live events are parked and nothing parked is due.
CREATE TABLE consumer_rebuilds (
  consumer_name text PRIMARY KEY NOT NULL,
  replay_id text NOT NULL,
  since timestamptz NOT NULL DEFAULT clock_timestamp()
);
