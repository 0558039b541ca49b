"""Usage: mounted.py DASHBOARD_URL SCREENSHOT_DIRECTORY

Uses the dashboard that mod.rs mounts behind a login. Ada is on call, and Bob can only read.
"""

import sys

import chromium
import refunds
from chromium import (
    capture, evaluate, expect, follow, follow_first_row, has, other_tab, reload_until, submit, text, visit, wait_until,
    watch_for,
)

STALE = "//*[@id='stale'][not(@hidden)]"


def log_in(url, user):
    chromium.driver.delete_all_cookies()
    visit(url)
    follow(f"Log in as {user}")
    expect(user, within="//header")


def open_parked_event(url, consumer):
    visit(f"{url}/parked?consumer={consumer}")
    follow_first_row()


def read_only(url):
    log_in(url, "bob")
    expect("read-only", within="//header")
    assert evaluate("document.styleSheets[0].cssRules.length") > 0
    follow("refunds")
    assert not has("//form")
    open_parked_event(url, "refunds")
    expect("requires the reveal permission", without=["Reveal", "must be positive", refunds.SECRET])
    assert not has("//form")
    capture("parked-event-read-only")


def session_expires(url):
    """The refresh must neither show the login page in the dashboard nor pretend that the page is current."""
    visit(url)
    chromium.driver.delete_all_cookies()
    wait_until(lambda: has(STALE), "the warning")
    expect("Consumers", without=["Log in"])
    capture("overview-stale")
    with other_tab():
        log_in(url, "ada")
    wait_until(lambda: not has(STALE), "the end of the warning")


def skip(url):
    reason = "worker panicked, refunded by hand"
    open_parked_event(url, "ledger")
    submit("Retry", reason="The ledger is back")
    watch_for("The event is still parked", "quarantined")
    capture("retry-failed")
    submit("Skip", reason=" ")
    refunds.expect_problem("Skip", "reason", "Enter a reason")
    submit("Skip", reason=reason)
    expect("Skipped 1 event")
    assert not has("//form")
    watch_for("The consumer has passed the event without applying it")
    capture("skipped")
    follow("Audit log")
    expect("ada", "skip", reason, within="//tbody/tr")
    follow_first_row()
    expect("skipped", within="//tr[td='ledger']")
    capture("event-skipped")


def search(url):
    """Unlike the misspellings of search.py, these need other SQL on PostgreSQL."""
    visit(f"{url}/events")
    follow_first_row()
    event_id = text("//dt[.='ID']/following-sibling::dd[1]")
    for fields, result in [
        ({"id": event_id[-8:]}, event_id[-8:]),
        ({"correlation_id": event_id.upper()}, event_id[-8:]),
        ({"aggregate_id": "4 "}, "did you mean 4?"),
        ({"aggregate_type": "CARD"}, "did you mean card?"),
    ]:
        follow("Events")
        submit("Search", **fields)
        expect(result)


def main(url, screenshots):
    with chromium.start(screenshots):
        read_only(url)
        session_expires(url)
        refunds.refresh_keeps_focus(url)
        search(url)
        open_parked_event(url, "refunds")
        refunds.reveal_cause()
        refunds.replace(url, "ada")
        skip(url)
        reload_until(f"{url}/overview?paused=true", "Parked by consumers\n0")
        refunds.visit_sections("card.charged")
        # The database user has none of the optional grants.
        follow("Sagas")
        expect("lacks a privilege", without=["unavailable"])


main(*sys.argv[1:])
