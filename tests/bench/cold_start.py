"""Measures how long `kvctl demo` takes to found a cluster, put a key, get it and stop, on an idle machine:

    python -m tests.bench.cold_start [--revision 4604a584] [--rounds 5]

The working tree and the older revision take turns. The aim is less than ten seconds.
"""

import argparse
import os
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from chaos.targets.local import PROJECT
from tests.bench.revisions import checked_out

KVCTL = (sys.executable, "-m", "kvstore.cli")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.cold_start")
    parser.add_argument("--revision", default="4604a584", help="of this project")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        sources = (PROJECT, checked_out(options.revision, Path(scratch)))
        # The first round compiles the code, as pip does for a user.
        _, *rounds = [[_demo_s(source) for source in sources] for _ in range(options.rounds + 1)]
    for name, figures in {
        "working tree, seconds": [ours for ours, _ in rounds],
        f"{options.revision}, seconds": [older for _, older in rounds],
        "ratio": [ours / older for ours, older in rounds],
    }.items():
        print(f"{name}: {median(figures):.2f} ({min(figures):.2f} to {max(figures):.2f})")


def _demo_s(source: Path) -> float:
    kvctl = shlex.join(KVCTL)
    begun = time.monotonic()
    subprocess.run(
        [*KVCTL, "demo", "--exec", f"{kvctl} put a 1 && {kvctl} get a"],
        stdout=subprocess.DEVNULL,
        env=os.environ | {"PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": ""},
        cwd=source,
        timeout=100,
        check=True,
    )
    return time.monotonic() - begun


if __name__ == "__main__":
    main()
