"""Usage: browser.py QUICKSTART SCREENSHOT_DIRECTORY

Starts `quickstart --dashboard` and drives it with headless Chromium: repairs its quarantined event, replays a trimmed
message and finds a killed consumer. Saves a screenshot of every page in the light theme, the dark theme and at phone width.

The example runs in one process and has no broker, so the incidents are staged by writing the rows that they leave.
"""

import base64
import os
import pathlib
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import uuid

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.expected_conditions import staleness_of
from selenium.webdriver.support.wait import WebDriverWait

VIEWS = [("phone", 390, "light"), ("dark", 1200, "dark"), ("light", 1200, "light")]
VERSION = "1.4.2"
LABEL = f"{socket.gethostname()} {VERSION}"
HAS_HIDDEN_COLUMNS = "return [...document.querySelectorAll('.scroll')].some(e => e.scrollWidth > e.clientWidth)"


def capture(name):
    for view, width, theme in VIEWS:
        metrics = {"width": width, "height": 600, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        features = [{"name": "prefers-color-scheme", "value": theme}]
        browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
        size = browser.execute_cdp_cmd("Page.getLayoutMetrics", {})["cssContentSize"]
        assert size["width"] <= width, f"{name} is {size['width']} pixels wide in the {view} view"
        hidden = browser.execute_script(HAS_HIDDEN_COLUMNS)
        assert view != "phone" or not hidden, f"a table of {name} hides columns on a phone"
        clip = {**size, "height": min(size["height"], 2000), "scale": 1}
        image = browser.execute_cdp_cmd("Page.captureScreenshot", {"clip": clip, "captureBeyondViewport": True})
        (screenshots / f"{name}-{view}.png").write_bytes(base64.b64decode(image["data"]))
    errors = [entry for entry in browser.get_log("browser") if entry["source"] == "security"]
    assert not errors, errors


def press_enter(element):
    """Follows a link or submits a form with the keyboard, and waits for the next page."""
    element.send_keys(Keys.ENTER)
    WebDriverWait(browser, 20).until(staleness_of(element))


def follow(text):
    press_enter(browser.find_element(By.LINK_TEXT, text))


def select(selector):
    return browser.find_element(By.CSS_SELECTOR, selector)


def shows(text):
    return text in select("main").text


def wait_for(address, *texts):
    """Reloads a page until it shows all texts."""
    for _ in range(60):
        browser.get(address)
        if all(shows(text) for text in texts):
            return
        time.sleep(0.5)
    raise AssertionError(f"{address} does not show {texts}: {select('main').text}")


def submit(button, reason):
    form = browser.find_element(By.XPATH, f"//form[button='{button}']")
    form.find_element(By.NAME, "reason").send_keys(reason)
    for checkbox in form.find_elements(By.NAME, "confirm"):
        checkbox.send_keys(Keys.SPACE)
    press_enter(form.find_element(By.TAG_NAME, "button"))


def add_dead_instance(consumer, has_lost_messages):
    """Stores the last heartbeat of an instance that was killed a minute ago."""
    at = int((time.time() - 60) * 1_000_000)
    db.execute(
        "INSERT INTO outbox_consumer_instances (consumer_name, instance_id, state, started_at, heartbeat_at, progress_at, loss_at)"
        " VALUES (:name, '00000000-0000-7000-8000-000000000001', 'running', :at, :at, :at, :loss)",
        {"name": consumer, "at": at, "loss": at if has_lost_messages else None},
    )


def replace_in_payload(old, new):
    editor = select("#replace textarea")
    payload = editor.get_attribute("value")
    assert old in payload, payload
    editor.clear()
    editor.send_keys(payload.replace(old, new))
    select("#replace [name=confirm]").send_keys(Keys.SPACE)
    press_enter(select("#replace button"))


def repair_quarantined_event(url):
    browser.get(url)
    # Cancels the pending refresh, which could interrupt the screenshots.
    browser.execute_script("window.stop()")
    capture("overview-refreshing")
    follow("Stop refreshing")
    assert shows("Start refreshing")
    assert shows("Open the parked events") and shows("Quarantined\n1")
    capture("overview")
    follow("Open the parked events")
    capture("parked")
    follow("1 event")
    select("summary").send_keys(Keys.ENTER)
    assert shows("These events will never be processed")
    capture("group")
    press_enter(select("tbody a"))
    assert shows("[redacted: error group") and shows("#2") and shows("#3") and not shows("DE02")
    assert shows(LABEL)
    capture("parked-event")
    follow("Edit payload")
    assert shows("the amount must be positive")
    select("#replace [name=reason]").send_keys("The sign was wrong")
    replace_in_payload("-2933", '"2933"')
    assert "cents" in select("[role=alert]").text
    capture("invalid-payload")
    replace_in_payload('"2933"', "2933")
    assert shows("Scheduled 1 event for retry")
    # The overview counts the blocked events too.
    wait_for(f"{url}/overview?paused=true", "Parked by consumers\n0", "Processed by refunds\n3 events")
    for link, name, text in [
        ("Parked", "empty-state", "Nothing to repair"),
        ("Timers", "timers", "No timers"),
        ("Sagas", "sagas", "No matching sagas"),
        ("Subscriptions", "subscriptions", "refunds"),
        ("Catalogue", "catalogue", "refund.requested"),
        ("Audit log", "audit", "The sign was wrong"),
        ("Events", "events", "refund.requested"),
    ]:
        follow(link)
        assert shows(text), name
        capture(name)
    press_enter(select("tbody a"))
    assert shows("Timeline") and shows("Consumers in this database") and shows("applied")
    capture("event")


def replay_trimmed_message(url, last_refund):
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
        add_dead_instance("refunds", has_lost_messages=True)
    wait_for(overview, "consumer refunds has missed messages", "Parked by consumers\n1")
    assert not shows("Healthy")
    capture("overview-trimmed")
    follow("refunds")
    assert shows("The broker has dropped unread messages")
    capture("consumer-trimmed")
    follow("Show parked events")
    capture("parked-gap")
    press_enter(select("tbody a"))
    assert shows("Sequence 2 has not arrived") and shows("still in the log: 1 of 1")
    capture("gap")
    press_enter(select("#replay button"))
    assert shows("Events sent: 1.")
    capture("replay")
    wait_for(overview, "Parked by consumers\n0", "Processed by refunds\n3 events")


def pause_and_resume(url):
    page = f"{url}/consumer?name=refunds"
    browser.get(page)
    submit("Pause", "The bank is being replaced")
    wait_for(page, "Paused for", "paused")
    capture("consumer-paused")
    submit("Resume", "The new bank is ready")
    wait_for(page, "running")
    assert not shows("Paused for")
    assert shows(LABEL)
    capture("consumer-instances")


def remove_killed_consumer(url):
    """A consumer was killed, and 2,000 events have been published since."""
    overview = f"{url}/overview?paused=true"
    with db:
        db.execute(
            "INSERT INTO outbox_consumer_registry (consumer_name, record) VALUES ('archive', ?)", ['{"stage": "live"}']
        )
        db.execute(
            "INSERT INTO outbox_subscriptions (consumer_name, subscription_id, next_position) "
            "SELECT 'archive', 1, max(next_position) - 2000 FROM outbox_feed"
        )
        add_dead_instance("archive", has_lost_messages=False)
    wait_for(overview, "Problem: consumer archive has been stopped")
    capture("overview-killed")
    follow("Subscriptions")
    assert shows("stopped") and shows("2,000")
    capture("subscriptions-killed")
    browser.get(overview)
    follow("archive")
    assert shows("No instance is running")
    capture("consumer-killed")
    submit("Remove", "The archive is obsolete")
    assert shows("The archive is obsolete")
    wait_for(overview, "Not expected to run")
    assert not shows("consumer archive has been stopped")
    assert not db.execute("SELECT 1 FROM outbox_subscriptions WHERE consumer_name = 'archive'").fetchone()


def add_dead_letters(template, count, **columns):
    """Parks copies of an event for the consumer `ledger`, which is not running. Each has its own ordering key."""
    with db:
        for _ in range(count):
            key = str(uuid.uuid4())
            row = {**template, "consumer_name": "ledger", "event_id": key, "ordering_key": key, **columns}
            row["envelope"] = template["envelope"].replace(template["event_id"], key)
            db.execute("INSERT INTO outbox_consumer_positions (consumer_name, ordering_key, last_sequence) VALUES ('ledger', ?, 0)", [key])
            db.execute(f"INSERT INTO outbox_consumer_parked ({', '.join(row)}) VALUES (:{', :'.join(row)})", row)


def repair_groups(url, first_refund):
    page = f"{url}/parked?consumer=ledger"

    def skip_all(count, reason):
        browser.get(page)
        select("summary").send_keys(Keys.ENTER)
        submit(f"Skip all {count}", reason)

    def finish(text, name):
        assert shows(text), select("main").text
        capture(name)
        with db:
            db.execute("DELETE FROM outbox_consumer_parked WHERE consumer_name = 'ledger'")

    with db:
        db.execute(
            "INSERT INTO outbox_consumer_registry (consumer_name, record) VALUES ('ledger', ?)", ['{"stage": "live"}']
        )
    add_dead_letters(first_refund, 3)
    browser.get(page)
    press_enter(select("tbody a"))
    assert shows("expire after seven days")
    capture("attempts-expired")
    browser.get(page)
    submit("Retry all 3", "The ledger is back")
    finish("Scheduled 3 events for retry", "group-retried")
    add_dead_letters(first_refund, 12)
    skip_all(12, "These were test refunds")
    finish("Skipped 12 events", "group-skipped")
    add_dead_letters(first_refund, 2)
    # This event follows a gap, so it cannot be skipped.
    add_dead_letters(first_refund, 1, aggregate_sequence=5, attempt_count=0)
    skip_all(3, "Refunded by hand")
    finish("Skipped 2 of 3 events", "group-partly-skipped")
    follow("Audit log")
    capture("audit-folded")
    follow("Skipped 12 events")
    assert select("main").text.count("These were test refunds") == 12
    capture("audit-unfolded")


def run(url):
    first_refund = dict(db.execute("SELECT * FROM outbox_consumer_parked WHERE reason = 'quarantined'").fetchone())
    last_refund = dict(db.execute("SELECT * FROM outbox_consumer_parked WHERE aggregate_sequence = 3").fetchone())
    repair_quarantined_event(url)
    wait_for(f"{url}/event?id={first_refund['event_id']}", "Failed attempts of refunds", LABEL)
    capture("event-attempts")
    replay_trimmed_message(url, last_refund)
    pause_and_resume(url)
    remove_killed_consumer(url)
    repair_groups(url, first_refund)


quickstart, screenshots = sys.argv[1], pathlib.Path(sys.argv[2])
screenshots.mkdir(parents=True, exist_ok=True)
os.environ["OUTBOX_APP_VERSION"] = VERSION
options = webdriver.ChromeOptions()
# Chromium's sandbox does not work for root, and the browser only loads our own pages.
for argument in ["--headless=new", "--no-sandbox", "--no-proxy-server", "--hide-scrollbars"]:
    options.add_argument(argument)
options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
with tempfile.TemporaryDirectory() as directory:
    server = subprocess.Popen([quickstart, "--dashboard"], cwd=directory, stdout=subprocess.PIPE, text=True)
    try:
        address = next(line.split()[1] for line in server.stdout if line.startswith("dashboard: "))
        db = sqlite3.connect(pathlib.Path(directory) / "quickstart.db", timeout=20)
        db.row_factory = sqlite3.Row
        with webdriver.Chrome(service=Service(shutil.which("chromedriver")), options=options) as browser:
            run(address)
    finally:
        server.kill()
        server.wait()
