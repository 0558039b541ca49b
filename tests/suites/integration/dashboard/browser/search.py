"""Searches the quickstart's events with values that an operator has mistyped or copied."""

from chromium import activate, capture, evaluate, expect, field, follow, follow_first_row, has, link, submit, text, value, visit

ROWS = "document.querySelectorAll('tbody tr').length"


def search(url, **fields):
    visit(f"{url}/events")
    submit("Search", **fields)
    for name, content in fields.items():
        assert value(field("Search", name)) == content


def count_results():
    count = evaluate(ROWS)
    while has(link("Next page")):
        follow("Next page")
        count += evaluate(ROWS)
    return count


def misspellings(url):
    search(url, aggregate_type="customer", aggregate_id="1901")
    assert count_results() == 56
    for name, fields, message in [
        ("search-space", {"aggregate_id": "1901 "}, "ends with a space; did you mean 1901?"),
        ("search-case", {"aggregate_type": "CUSTOMER"}, "wrong case; did you mean customer?"),
        ("search-event-type", {"event_type": "Refund.Requested"}, "did you mean refund.requested?"),
        ("search-tenant", {"tenant": "acme "}, "ends with a space"),
    ]:
        search(url, **fields)
        expect(message, without=["leanup", "belongs to a tenant"])
        capture(name)
    visit(f"{url}/parked")
    submit("Filter", event_type="REFUND.REQUESTED")
    expect("did you mean refund.requested?")
    follow("Timers")
    submit("Search", aggregate_id="1901 ")
    expect("ends with a space")


def correlation_id(url):
    search(url, aggregate_type="loyalty_account")
    follow_first_row()
    address = "//dt[.='Correlation ID']/following-sibling::dd[1]/a"
    correlation = text(address)
    activate(address)
    expected = text("//tbody")
    assert count_results() == 2
    search(url, correlation_id=correlation.upper())
    assert text("//tbody") == expected
    capture("search-correlation")


def short_id(url):
    visit(f"{url}/events")
    shown = text("//tbody//a")
    for copied in [shown, shown.lstrip("…").upper()]:
        search(url, id=copied)
        assert count_results() == 1 and text("//tbody//a") == shown
    search(url, id=shown[:-1])
    expect("its last eight characters")
    capture("search-invalid-id")


def run(url):
    misspellings(url)
    correlation_id(url)
    short_id(url)
