"""Operates headless Chromium with the keyboard, and takes screenshots.

A page can replace its elements at any time, so each function finds and uses an element in one step.
"""

import base64
import contextlib
import pathlib
import shutil
import time

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.keys import Keys

TIMEOUT_SECONDS = 30
VIEWS = [("phone", 390, "light"), ("dark", 1200, "dark"), ("light", 1200, "light")]
HAS_HIDDEN_COLUMNS = "[...document.querySelectorAll('.scroll')].some(e => e.scrollWidth > e.clientWidth)"
FIND = "document.evaluate(arguments[0], document, null, XPathResult.FIRST_ORDERED_NODE_TYPE).singleNodeValue"

driver = None
screenshots = None


@contextlib.contextmanager
def start(screenshot_directory):
    global driver, screenshots
    screenshots = pathlib.Path(screenshot_directory)
    screenshots.mkdir(parents=True, exist_ok=True)
    options = webdriver.ChromeOptions()
    # Chromium's sandbox does not work for root, and the browser only loads our own pages.
    for argument in ["--headless=new", "--no-sandbox", "--no-proxy-server", "--hide-scrollbars"]:
        options.add_argument(argument)
    options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    with webdriver.Chrome(service=Service(shutil.which("chromedriver")), options=options) as driver:
        yield


def evaluate(expression, *arguments):
    return driver.execute_script(f"return {expression}", *arguments)


def text(xpath="//main"):
    """Returns the visible text of an element, or None if the page lacks it."""
    return evaluate(f"{FIND}?.innerText", xpath)


def has(xpath):
    return text(xpath) is not None


def value(xpath):
    return evaluate(f"{FIND}.value", xpath)


def focused():
    """Returns the name of the field that has the focus, or the text of another element."""
    return evaluate("document.activeElement.name || document.activeElement.innerText")


def describe_page():
    return f"{driver.current_url}:\n{text('//body')}"


def expect(*texts, without=(), within="//main"):
    shown = text(within) or ""
    wrong = [part for part in texts if part not in shown] + [f"no {part}" for part in without if part in shown]
    assert not wrong, f"expected {wrong} in {within} of {describe_page()}"


def wait_until(condition, description):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"waited for {description} in {describe_page()}"
        time.sleep(0.1)


def watch_for(*texts):
    """Waits until the page shows all texts by refreshing itself."""
    wait_until(lambda: all(part in text() for part in texts), texts)


def visit(address):
    driver.get(address)


def reload_until(address, *texts):
    def shows_texts():
        visit(address)
        return all(part in text() for part in texts)

    wait_until(shows_texts, texts)


@contextlib.contextmanager
def other_tab():
    first = driver.current_window_handle
    driver.switch_to.new_window("tab")
    yield
    driver.close()
    driver.switch_to.window(first)


def focus(xpath):
    script = f"const element = {FIND}; element?.focus(); return element === document.activeElement"
    assert driver.execute_script(script, xpath), f"cannot focus {xpath} in {describe_page()}"


def press(xpath, keys):
    focus(xpath)
    webdriver.ActionChains(driver).send_keys(keys).perform()


def fill(xpath, content):
    """Types over the content of a field."""
    focus(xpath)
    evaluate("document.activeElement.select()")
    driver.execute_cdp_cmd("Input.insertText", {"text": content})


def activate(xpath):
    """Follows a link or presses a button, and waits for the next page."""
    evaluate("window.isPrevious = true")
    press(xpath, Keys.ENTER)
    wait_until(lambda: evaluate("!window.isPrevious && document.readyState === 'complete'"), f"the page after {xpath}")


def link(label):
    return f"//a[normalize-space()='{label}']"


def follow(label):
    activate(link(label))


def follow_first_row():
    activate("//tbody//a")


def form(button):
    return f"//form[button='{button}']"


def field(button, name):
    return f"{form(button)}//*[@name='{name}']"


def submit(button, **fields):
    """Fills in the form that has `button`, selects its checkbox if it has one, and submits it."""
    if has(f"//details[not(@open)]{form(button)}"):
        press(f"//details[.{form(button)}]/summary", Keys.ENTER)
    for name, content in fields.items():
        fill(field(button, name), content)
    if evaluate(f"{FIND}?.checked", field(button, "confirm")) is False:
        press(field(button, "confirm"), Keys.SPACE)
    activate(f"{form(button)}/button")


def is_in_view(xpath):
    return evaluate(f"(box => box.top >= 0 && box.bottom <= innerHeight)({FIND}.getBoundingClientRect())", xpath)


def capture(name):
    """Saves the page in each view, and checks its width and the browser's log."""
    for view, width, theme in VIEWS:
        metrics = {"width": width, "height": 600, "deviceScaleFactor": 1, "mobile": False}
        driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        features = [{"name": "prefers-color-scheme", "value": theme}]
        driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
        size = driver.execute_cdp_cmd("Page.getLayoutMetrics", {})["cssContentSize"]
        assert size["width"] <= width, f"{name} is {size['width']} pixels wide in the {view} view"
        assert view != "phone" or not evaluate(HAS_HIDDEN_COLUMNS), f"a table of {name} hides columns on a phone"
        clip = {**size, "height": min(size["height"], 2000), "scale": 1}
        image = driver.execute_cdp_cmd("Page.captureScreenshot", {"clip": clip, "captureBeyondViewport": True})
        (screenshots / f"{name}-{view}.png").write_bytes(base64.b64decode(image["data"]))
    errors = [entry for entry in driver.get_log("browser") if entry["source"] in ("security", "javascript")]
    assert not errors, errors
