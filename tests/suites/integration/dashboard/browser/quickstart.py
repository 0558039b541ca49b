"""Usage: quickstart.py QUICKSTART SCREENSHOT_DIRECTORY

Starts `quickstart --dashboard` on SQLite, and searches and repairs its events with headless Chromium. Saves a
screenshot of every page in the light theme, the dark theme and at phone width.
"""

import os
import pathlib
import socket
import sqlite3
import subprocess
import sys
import tempfile

from selenium.webdriver.common.keys import Keys

import chromium
import incidents
import refunds
import search
from chromium import capture, expect, follow, follow_first_row, press, reload_until, visit

VERSION = "1.4.2"
LABEL = f"{socket.gethostname()} {VERSION}"


def repair_quarantined_event(url):
    refunds.refresh_keeps_focus(url)
    follow("Stop refreshing")
    expect("Start refreshing", "Open the parked events", "Quarantined\n1")
    capture("overview")
    follow("Open the parked events")
    capture("parked")
    follow("1 event")
    press("//summary", Keys.ENTER)
    expect("These events will never be processed")
    capture("group")
    follow_first_row()
    expect(LABEL)
    refunds.reveal_cause()
    refunds.replace(url, "demo")
    expect("Failed attempts of refunds", LABEL)
    # The overview counts the blocked events too.
    reload_until(f"{url}/overview?paused=true", "Parked by consumers\n0", "Processed by refunds\n3 events")
    follow("Sagas")
    expect("No matching sagas")
    capture("sagas")
    refunds.visit_sections("refund.requested")
    follow_first_row()
    expect("Timeline", "Consumers in this database", "applied")
    capture("event")
    visit(f"{url}/consumer?name=refunds")
    expect(LABEL)


def run(url, db):
    first_refund = dict(db.execute("SELECT * FROM outbox_consumer_parked WHERE reason = 'quarantined'").fetchone())
    last_refund = dict(db.execute("SELECT * FROM outbox_consumer_parked WHERE aggregate_sequence = 3").fetchone())
    search.run(url)
    repair_quarantined_event(url)
    incidents.replay_trimmed_message(url, db, last_refund)
    incidents.remove_killed_consumer(url, db)
    incidents.repair_groups(url, db, first_refund)


def main(quickstart, screenshots):
    os.environ["OUTBOX_APP_VERSION"] = VERSION
    with tempfile.TemporaryDirectory() as directory:
        server = subprocess.Popen([quickstart, "--dashboard"], cwd=directory, stdout=subprocess.PIPE, text=True)
        try:
            url = next(line.split()[1] for line in server.stdout if line.startswith("dashboard: "))
            db = sqlite3.connect(pathlib.Path(directory) / "quickstart.db", timeout=20)
            db.row_factory = sqlite3.Row
            with chromium.start(screenshots):
                run(url, db)
        finally:
            server.kill()
            server.wait()


main(*sys.argv[1:])
