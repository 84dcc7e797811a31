"""Takes pictures of the console on a cluster under a light load.

python -m tests.bench.console_pictures docs/console.png      # the overview, for the README
python -m tests.bench.console_pictures --all DIRECTORY       # every page: light, dark and narrow
"""

import argparse
import itertools
import math
import tempfile
import threading
import time
from pathlib import Path

from tests.support.console import PAGES, Api, chromium, furnish, furnish_redis
from tests.support.local_cluster import served_cluster
from tests.support.redis_nodes import url_of

LOOKS = {"light": ("light", 1280, 736), "dark": ("dark", 1280, 736), "narrow": ("light", 390, 800)}
PLOTTED_S = 59


def call(nodes: list[Api], stop: threading.Event) -> None:
    for number, api in enumerate(itertools.cycle(nodes)):
        if number % 4:
            api("GET", "/v1/kv/config/checkout")
        else:
            api("PUT", f"/v1/kv/orders/{number}", b"1")
        if stop.wait(0.012 + 0.005 * math.sin(time.monotonic() / 4)):
            return


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path)
    parser.add_argument("--all", action="store_true")
    options, stop = parser.parse_args(), threading.Event()
    with (
        tempfile.TemporaryDirectory() as folder,
        served_cluster(Path(folder), redis=True, settings={"cluster": "demo"}) as cluster,
        chromium() as browser,
    ):
        nodes = [Api(cluster.url(name)) for name in cluster.names]
        api = nodes[0]
        furnish(api)
        furnish_redis(url_of(cluster))
        caller = threading.Thread(target=call, args=(nodes, stop), daemon=True)
        caller.start()
        for look, (scheme, width, height) in LOOKS.items():
            page = browser.new_page(color_scheme=scheme, viewport={"width": width, "height": height})
            if not options.all:
                page.goto(f"{api.url}/ui/")
                page.wait_for_timeout(PLOTTED_S * 1000)
                page.screenshot(path=options.path)
                break
            for number, (address, text) in enumerate(PAGES.items()):
                page.goto(f"{api.url}/ui/#/{address}")
                page.locator("main").get_by_text(text).first.wait_for()
                page.screenshot(path=options.path / f"{look}-{number:02}.png", full_page=True)
            page.close()
        stop.set()
        caller.join()


if __name__ == "__main__":
    main()
