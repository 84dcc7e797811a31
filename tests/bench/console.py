"""How soon each page of the console is usable, and what an open console costs its node.

    python -m tests.bench.console [--keys 100000] [--shards 64] [--seconds 10] [--writes-per-s 0]

"Usable" is the time from opening the address in a new tab with an empty cache until the page shows its data.
The cost is the node's processor share while the page is open, less its share without a console.
"""

import argparse
import itertools
import tempfile
import threading
import time
from pathlib import Path

from playwright.sync_api import Browser

from tests.bench.processes import cpu_s
from tests.support.console import PAGES, Api, chromium, furnish, furnish_redis
from tests.support.local_cluster import served_cluster
from tests.support.redis_nodes import url_of

FOLDERS = ("carts", "orders", "sessions", "users")
BATCH_KEYS = 500
WRITE_EVERY_S = 0.1
MEASURED = PAGES | {"overview": "nodes up", "keys": "workers/", "keys?prefix=orders/": "Next page"}
NOTE_WHEN_SHOWN = """new MutationObserver(() => {
  if (document.querySelector("main")?.textContent.includes(%r)) window.shownMs ??= performance.now();
}).observe(document, {subtree: true, childList: true})"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--shards", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=10, help="for how long each page stays open")
    parser.add_argument("--writes-per-s", type=int, default=0, help="load on the cluster meanwhile")
    parser.add_argument("--pages", nargs="+", choices=list(MEASURED), default=list(MEASURED))
    options, stop = parser.parse_args(), threading.Event()
    with (
        tempfile.TemporaryDirectory() as folder,
        served_cluster(Path(folder), shards=options.shards, redis=True) as cluster,
        chromium() as browser,
    ):
        api, pid = Api(cluster.url("n2")), cluster.pid("n1")
        furnish(api)
        furnish_redis(url_of(cluster))
        for first in range(0, options.keys, BATCH_KEYS):
            _put(api, range(first, min(first + BATCH_KEYS, options.keys)))
        writer = threading.Thread(target=_write, args=(api, options.writes_per_s, stop), daemon=True)
        writer.start()
        # The browser's first page is slow, whatever it shows.
        browser.new_page().goto(cluster.url("n1", "/livez"))
        without = _share(pid, options.seconds)
        print(f"{options.keys:,} keys, {options.shards} shards; without a console: {without:.1%} of a core")
        print(f"{'page':<26}{'usable ms':>10}{'cost':>8}")
        for address in options.pages:
            url = cluster.url("n1", f"/ui/#/{address}")
            usable_ms, share = _measure(browser, url, MEASURED[address], pid, options.seconds)
            print(f"{address:<26}{usable_ms:>10.0f}{share - without:>8.1%}", flush=True)
        stop.set()
        writer.join()


def _measure(browser: Browser, url: str, text: str, pid: int, seconds: float) -> tuple[float, float]:
    with browser.new_context() as context:
        page = context.new_page()
        page.add_init_script(NOTE_WHEN_SHOWN % text)
        page.goto(url)
        page.locator("main").get_by_text(text).first.wait_for()
        return page.evaluate("shownMs"), _share(pid, seconds)


def _share(pid: int, seconds: float) -> float:
    before_s = cpu_s(pid)
    time.sleep(seconds)
    return (cpu_s(pid) - before_s) / seconds


def _put(api: Api, numbers: range) -> None:
    keys = (f"{FOLDERS[number % len(FOLDERS)]}/{number:07}" for number in numbers)
    api("POST", "/v1/batch", {"ops": [{"op": "put", "key": key, "value": "v" * 64} for key in keys]})


def _write(api: Api, per_s: int, stop: threading.Event) -> None:
    count, started_s = round(per_s * WRITE_EVERY_S), time.monotonic()
    for turn in itertools.count(1):
        if not count or stop.wait(started_s + turn * WRITE_EVERY_S - time.monotonic()):
            return
        _put(api, range(turn * count, (turn + 1) * count))


if __name__ == "__main__":
    main()
