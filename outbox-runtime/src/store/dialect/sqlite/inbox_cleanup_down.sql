DROP TABLE consumer_cleanup_leases;
DROP INDEX processed_events_age;
