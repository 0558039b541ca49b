"""Incidents that the quickstart cannot have, because it runs in one process and has no broker.

Each is staged by writing the rows that it leaves to the SQLite database `db`.
"""

import time
import uuid

from chromium import activate, capture, expect, follow, follow_first_row, reload_until, submit, text, visit
from refunds import expect_problem


def add_consumer(db, name):
    db.execute("INSERT INTO outbox_consumer_registry (consumer_name, record) VALUES (?, ?)", [name, '{"stage": "live"}'])


def add_dead_instance(db, consumer, has_lost_messages):
    """Stores the last heartbeat of an instance that was killed a minute ago."""
    at = int((time.time() - 60) * 1_000_000)
    db.execute(
        "INSERT INTO outbox_consumer_instances (consumer_name, instance_id, state, started_at, heartbeat_at, progress_at, loss_at)"
        " VALUES (:name, '00000000-0000-7000-8000-000000000001', 'running', :at, :at, :at, :loss)",
        {"name": consumer, "at": at, "loss": at if has_lost_messages else None},
    )


def add_dead_letters(db, template, count, **columns):
    """Parks copies of an event for the consumer `ledger`, which is not running. Each has its own ordering key."""
    with db:
        for _ in range(count):
            key = str(uuid.uuid4())
            row = {**template, "consumer_name": "ledger", "event_id": key, "ordering_key": key, **columns}
            row["envelope"] = template["envelope"].replace(template["event_id"], key)
            db.execute("INSERT INTO outbox_consumer_positions (consumer_name, ordering_key, last_sequence) VALUES ('ledger', ?, 0)", [key])
            db.execute(f"INSERT INTO outbox_consumer_parked ({', '.join(row)}) VALUES (:{', :'.join(row)})", row)


def replay_trimmed_message(url, db, last_refund):
    """The broker has dropped the second refund, so the third is parked behind a gap."""
    overview = f"{url}/overview?paused=true"
    row = {**last_refund, "reason": "gap", "retry_at": None}
    with db:
        db.execute(
            "DELETE FROM outbox_consumer_processed WHERE consumer_name = 'refunds' AND event_id IN"
            " (SELECT event_id FROM outbox_events WHERE event_type = 'refund.requested' AND aggregate_sequence > 1)"
        )
        db.execute("UPDATE outbox_consumer_positions SET last_sequence = 1 WHERE consumer_name = 'refunds' AND ordering_key = :ordering_key", row)
        db.execute(f"INSERT INTO outbox_consumer_parked ({', '.join(row)}) VALUES (:{', :'.join(row)})", row)
        add_dead_instance(db, "refunds", has_lost_messages=True)
    reload_until(overview, "consumer refunds has missed messages", "Parked by consumers\n1")
    expect(without=["Healthy"])
    capture("overview-trimmed")
    follow("refunds")
    expect("The broker has dropped unread messages")
    capture("consumer-trimmed")
    follow("Show parked events")
    capture("parked-gap")
    follow_first_row()
    expect("Sequence 2 has not arrived", "still in the log: 1 of 1")
    capture("gap")
    activate("//*[@id='replay']//button")
    expect("Events sent: 1.")
    capture("replay")
    reload_until(overview, "Parked by consumers\n0", "Processed by refunds\n3 events")


def remove_killed_consumer(url, db):
    """A consumer was killed, and 2,000 events have been published since."""
    overview = f"{url}/overview?paused=true"
    with db:
        add_consumer(db, "archive")
        db.execute(
            "INSERT INTO outbox_subscriptions (consumer_name, subscription_id, next_position) "
            "SELECT 'archive', 1, max(next_position) - 2000 FROM outbox_feed"
        )
        add_dead_instance(db, "archive", has_lost_messages=False)
    reload_until(overview, "Problem: consumer archive has been stopped")
    capture("overview-killed")
    follow("Subscriptions")
    expect("stopped", "2,000")
    capture("subscriptions-killed")
    visit(overview)
    follow("archive")
    expect("No instance is running")
    capture("consumer-killed")
    submit("Remove", reason="The archive is obsolete")
    expect("The archive is obsolete")
    reload_until(overview, "Not expected to run")
    expect(without=["consumer archive has been stopped"])
    assert not db.execute("SELECT 1 FROM outbox_subscriptions WHERE consumer_name = 'archive'").fetchone()


def repair_groups(url, db, first_refund):
    page = f"{url}/parked?consumer=ledger"

    def skip_all(count, reason):
        visit(page)
        submit(f"Skip all {count}", reason=reason)

    def finish(message, name):
        expect(message)
        capture(name)
        with db:
            db.execute("DELETE FROM outbox_consumer_parked WHERE consumer_name = 'ledger'")

    with db:
        add_consumer(db, "ledger")
    add_dead_letters(db, first_refund, 3)
    visit(page)
    follow_first_row()
    expect("expire after seven days")
    capture("attempts-expired")
    visit(page)
    submit("Skip all 3", reason=" ")
    expect_problem("Skip all 3", "reason", "Enter a reason")
    capture("group-blank-reason")
    submit("Retry all 3", reason="The ledger is back")
    expect("under way", "waits until the consumer is started", without=["Retry all"])
    finish("Scheduled 3 events for retry", "group-retried")
    add_dead_letters(db, first_refund, 12)
    skip_all(12, "These were test refunds")
    finish("Skipped 12 events", "group-skipped")
    add_dead_letters(db, first_refund, 2)
    # This event follows a gap, so it cannot be skipped.
    add_dead_letters(db, first_refund, 1, aggregate_sequence=5, attempt_count=0)
    skip_all(3, "Refunded by hand")
    finish("Skipped 2 of 3 events", "group-partly-skipped")
    follow("Audit log")
    capture("audit-folded")
    follow("Skipped 12 events")
    assert text().count("These were test refunds") == 12
    capture("audit-unfolded")
