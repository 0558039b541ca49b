"""Usage: browser.py QUICKSTART SCREENSHOT_DIRECTORY

Starts `quickstart --dashboard` and repairs its quarantined event with headless Chromium. Saves a screenshot of every page in
the light theme, the dark theme and at phone width.
"""

import base64
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.expected_conditions import staleness_of
from selenium.webdriver.support.wait import WebDriverWait

VIEWS = [("phone", 390, "light"), ("dark", 1200, "dark"), ("light", 1200, "light")]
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


def replace_in_payload(old, new):
    editor = select("#replace textarea")
    payload = editor.get_attribute("value")
    assert old in payload, payload
    editor.clear()
    editor.send_keys(payload.replace(old, new))
    select("#replace [name=confirm]").send_keys(Keys.SPACE)
    press_enter(select("#replace button"))


def run(url):
    browser.get(url)
    follow("Pause")
    assert shows("Open the quarantine") and shows("Quarantined\n1")
    capture("overview")
    follow("Open the quarantine")
    capture("quarantine")
    follow("1 event")
    select("summary").send_keys(Keys.ENTER)
    assert shows("These events will never be processed")
    capture("group")
    press_enter(select("tbody a"))
    assert shows("the amount must be positive") and shows("#2") and shows("#3") and not shows("DE02")
    capture("quarantined-event")
    follow("Edit payload")
    select("#replace [name=reason]").send_keys("The sign was wrong")
    replace_in_payload("-2933", '"2933"')
    assert "cents" in select("[role=alert]").text
    capture("invalid-payload")
    replace_in_payload('"2933"', "2933")
    assert shows("Repaired 1 event")
    # The overview counts the blocked events too.
    for _ in range(60):
        browser.get(f"{url}/overview?paused=true")
        if shows("Parked by consumers\n0"):
            break
        time.sleep(0.5)
    assert shows("Parked by consumers\n0") and shows("Processed by refunds\n3 events"), select("main").text
    for link, name, text in [
        ("Quarantine", "empty-state", "Nothing is quarantined"),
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
    assert shows("Timeline")
    capture("event")


quickstart, screenshots = sys.argv[1], pathlib.Path(sys.argv[2])
screenshots.mkdir(parents=True, exist_ok=True)
options = webdriver.ChromeOptions()
# Chromium's sandbox does not work for root, and the browser only loads our own pages.
for argument in ["--headless=new", "--no-sandbox", "--no-proxy-server", "--hide-scrollbars"]:
    options.add_argument(argument)
options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
with tempfile.TemporaryDirectory() as directory:
    server = subprocess.Popen([quickstart, "--dashboard"], cwd=directory, stdout=subprocess.PIPE, text=True)
    try:
        address = next(line.split()[1] for line in server.stdout if line.startswith("dashboard: "))
        with webdriver.Chrome(service=Service(shutil.which("chromedriver")), options=options) as browser:
            run(address)
    finally:
        server.kill()
        server.wait()
