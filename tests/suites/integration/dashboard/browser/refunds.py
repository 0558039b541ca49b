"""The steps that run on both the quickstart and the mounted dashboard.

In each, the consumer `refunds` has quarantined a refund of -2933 cents, and two more refunds are parked behind it.
"""

from chromium import (
    activate, capture, evaluate, expect, field, focus, focused, follow, form, has, is_in_view, link, other_tab,
    submit, text, value, visit, wait_until, watch_for,
)

CAUSE = "//dt[.='Cause']/following-sibling::dd[1]"
# The start of the redacted account number.
SECRET = "DE02"


def expect_problem(button, name, message):
    """Checks that the field has the focus, and that the message is beside it and visible without scrolling."""
    label = f"{field(button, name)}[@aria-invalid='true']/parent::label"
    problem = f"({label}/preceding-sibling::*[1] | {label}/following-sibling::*[1])[@role='alert']"
    expect(message, within=problem)
    wait_until(lambda: focused() == name, f"the focus in {name}")
    wait_until(lambda: is_in_view(problem), "the message to scroll into view")


def refresh_keeps_focus(url):
    visit(url)
    for label in ["refunds", "Stop refreshing"]:
        focus(link(label))
        evaluate("document.querySelector('h1').id = 'previous'")
        wait_until(lambda: not has("//*[@id='previous']"), "a refresh")
        assert focused() == label, focused()
    capture("overview-refreshing")


def reveal_cause():
    """Starts and ends on the page of the quarantined refund."""
    expect("[redacted: error group", without=["must be positive"], within=CAUSE)
    expect("#2", "#3", without=[SECRET])
    capture("parked-event")
    activate(CAUSE + link("Reveal the error"))
    expect("the amount must be positive", without=["Reveal the error"], within=CAUSE)
    capture("parked-event-revealed")
    follow("Hide redacted fields")
    expect(without=["must be positive", SECRET])


def pause(url):
    visit(f"{url}/consumer?name=refunds")
    expect("running", "1 quarantined", "2 behind others")
    submit("Pause", reason=" ")
    expect_problem("Pause", "reason", "Enter a reason")
    capture("consumer-blank-reason")
    submit("Pause", reason="The bank is being replaced")
    assert has(form("Resume")) and not has(form("Pause"))
    # The consumer may already have noticed.
    assert text("//*[@role='status']").startswith(("The consumer is pausing", "Paused for")), text()
    watch_for("Paused for")
    expect("paused", without=["running"])
    capture("consumer-paused")
    follow("Subscriptions")
    expect("paused", without=["running"], within="//tr[td='refunds']")
    capture("subscriptions-paused")


def resume(url):
    visit(f"{url}/consumer?name=refunds")
    submit("Resume", reason="The new bank is ready")
    assert has(form("Pause")) and not has(form("Resume"))
    expect(without=["Paused for"])
    wait_until(lambda: not has("//*[@role='status']"), "the end of the transition")
    expect("running", without=["paused", "resuming"])
    capture("consumer-instances")


def submit_invalid_replacements():
    """Starts on the page of the quarantined refund, and returns the correct payload."""
    follow("Edit payload")
    button, reason = "Replace payload", "The sign was wrong"
    stored = value(field(button, "payload"))
    correct = stored.replace("-2933", "2933")
    for name, payload, message in [
        ("invalid-json", correct.rstrip("}"), "not valid JSON"),
        ("invalid-payload", stored.replace("-2933", '"2933"'), "cents"),
        ("misspelt-field", stored.replace("-2933", '-2933, "cent": 2933'), "field cent does not exist"),
    ]:
        submit(button, payload=payload, reason=reason)
        expect_problem(button, "payload", message)
        assert (value(field(button, "payload")), value(field(button, "reason"))) == (payload, reason)
        capture(name)
    submit(button, payload=correct, reason=" ")
    expect_problem(button, "reason", "Enter a reason")
    assert value(field(button, "payload")) == correct
    capture("blank-reason")
    return correct


def replace(url, actor):
    """Repairs the refund while its consumer is paused, so that the repair stays under way."""
    with other_tab():
        pause(url)
    submit("Replace payload", payload=submit_invalid_replacements(), reason="The sign was wrong")
    expect("Scheduled 1 event for retry", "under way, and waits until the consumer is resumed")
    assert not has("//form")
    capture("repair-under-way")
    with other_tab():
        resume(url)
    watch_for("The consumer has applied the event")
    capture("repair-applied")

    follow("Audit log")
    activate("//tr[td='The sign was wrong']//a")
    expect('"cents": -2933', '"cents": 2933', f"Replaced by {actor}", "applied the replacement", without=[SECRET])
    capture("event-replaced")


def visit_sections(event_type):
    for label, name, content in [
        ("Parked", "empty-state", "Nothing to repair"),
        ("Timers", "timers", "No timers"),
        ("Subscriptions", "subscriptions", "refunds"),
        ("Catalogue", "catalogue", event_type),
        ("Audit log", "audit", "The sign was wrong"),
        ("Events", "events", event_type),
    ]:
        follow(label)
        expect(content)
        capture(name)
