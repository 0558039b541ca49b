# Adapts the program of `tests/scripts/write-fixtures` to the names of format 0, whose lock files have no consumers.
s/DatabaseTransport/DatabaseBus/g
s/LocalTransport/LocalBus/g
s/REPLAY_HEADER/REDELIVERY_HEADER/g
s/outbox_consumer_/consumer_/g
s/lock\.service(&service)/lock/
s/let service = with_schedule/let _service = with_schedule/
