"""Takes pictures of the console on a cluster under a light load.

python -m tests.bench.console_pictures docs/console.png      # the overview, for the README
python -m tests.bench.console_pictures --all DIRECTORY       # every page: light, dark and narrow
"""

from __future__ import annotations

import argparse
import itertools
import math
import tempfile
import threading
import time
from pathlib import Path

from tests.support.console import PAGES, Api, chromium, furnish
from tests.support.local_cluster import served_cluster

LOOKS = {"light": ("light", 1280, 800), "dark": ("dark", 1280, 800), "narrow": ("light", 390, 800)}
PLOTTED_S = 56


def write(api: Api, stop: threading.Event) -> None:
    for number in itertools.count():
        count = round(12 + 5 * math.sin(time.monotonic() / 5))
        ops = [{"op": "put", "key": f"orders/{number % 900}-{each}", "value": "1"} for each in range(count)]
        api("POST", "/v1/batch", {"ops": ops})
        if stop.wait(0.25):
            return


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path)
    parser.add_argument("--all", action="store_true")
    options, stop = parser.parse_args(), threading.Event()
    with (
        tempfile.TemporaryDirectory() as folder,
        served_cluster(Path(folder)) as cluster,
        chromium() as browser,
    ):
        api = Api(cluster.url("n1"))
        furnish(api)
        writer = threading.Thread(target=write, args=(api, stop), daemon=True)
        writer.start()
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
        writer.join()


if __name__ == "__main__":
    main()
