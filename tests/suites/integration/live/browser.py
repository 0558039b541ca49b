"""Usage: browser.py LIVE SCREENSHOT_DIRECTORY

Starts two replicas of the `live` program of `examples/axum-service` on one SQLite database. A page of one replica stays
open in headless Chromium, and must follow the orders of the other one, also after either is killed.
"""

import contextlib
import os
import pathlib
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request

sys.path.append(str(pathlib.Path(__file__).parent.parent / "dashboard" / "browser"))

import chromium
from chromium import capture, evaluate, visit, wait_until, watch_for

# A killed replica can keep the projection's lease, and the page reconnects after each timeout of its stream.
chromium.TIMEOUT_SECONDS = 120
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Replica:
    def __init__(self, program, directory):
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        self.url, self.command, self.directory = f"http://{address}", [program, address], directory

    def start(self):
        self.process = subprocess.Popen(self.command, cwd=self.directory)
        deadline = time.monotonic() + chromium.TIMEOUT_SECONDS
        while self.request("/tickets") is None:
            assert self.process.poll() is None and time.monotonic() < deadline, f"{self.url} did not start"
            time.sleep(0.1)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def request(self, path, body=None):
        """Returns the body of the response, or None if the request fails."""
        with contextlib.suppress(urllib.error.URLError, ConnectionError):
            return HTTP.open(self.url + path, body, chromium.TIMEOUT_SECONDS).read().decode()

    def order(self, dish):
        assert self.request("/orders", dish.encode()), f"{self.url} did not accept {dish}"


def run(own, other):
    visit(own.url)
    evaluate("window.isFirstLoad = true")
    watch_for("Live")

    assert own.request("/orders/1") is None, "this result is now cached"
    other.order("soup")
    watch_for("soup")
    wait_until(lambda: own.request("/orders/1") == "soup", "the eviction")

    # The other replica started first, so it dies with the projection's lease.
    other.order("salad")
    other.kill()
    watch_for("soup", "salad", "Live")
    own.order("pasta")
    watch_for("pasta")

    other.start()
    own.kill()
    watch_for("Offline")
    other.order("cake")
    own.start()
    watch_for("cake", "Live")
    other.order("coffee")
    watch_for("soup\nsalad\npasta\ncake\ncoffee")
    assert evaluate("window.isFirstLoad"), "the page was loaded again"
    capture("live")


def main(program, screenshots):
    os.environ.pop("DATABASE_URL", None)
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        other, own = Replica(program, directory), Replica(program, directory)
        for replica in (other, own):
            stack.callback(replica.kill)
            replica.start()
        with chromium.start(screenshots):
            run(own, other)


main(*sys.argv[1:])
