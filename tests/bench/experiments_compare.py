"""Compares `Experiments.variant` with growthbook's SDK:

    pip install -e '.[bench]'
    python -m tests.bench.experiments_compare [--users 20000] [--rounds 9]

Both assign the same users in turns, to an experiment for two countries with two variants and half of the
traffic; the medians of their processor time are compared. Growthbook's instance is reused, and given the
attributes of each user.
"""

import argparse
import json
import statistics
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from growthbook import GrowthBook

from kvstore.apps.flags.experiments import Experiments
from kvstore.client import Client, Put, Resynced
from kvstore.reserved import EXPERIMENTS

DOCUMENT = {"variants": {"old": 50, "new": 50}, "traffic": "50%", "target": {"country": {"in": ["de", "at"]}}}
FEATURE = {
    "defaultValue": "old",
    "rules": [
        {
            "key": "button",
            "condition": {"country": {"$in": ["de", "at"]}},
            "variations": ["old", "new"],
            "weights": [0.5, 0.5],
            "coverage": 0.5,
            "hashAttribute": "id",
            "hashVersion": 2,
        }
    ],
}


def ours() -> Callable[[str], Any]:
    with Client("127.0.0.1:1") as unused:  # closed at once, so it sends no requests
        experiments = Experiments(unused)
    experiments._copy.on_change(Resynced((), ""))
    experiments._copy.on_change(Put(EXPERIMENTS + b"button", json.dumps(DOCUMENT).encode(), 1, ""))
    return lambda user: experiments.variant("button", user=user, country="de").value


def theirs() -> Callable[[str], Any]:
    growthbook = GrowthBook(features={"button": FEATURE})

    def variant(user: str) -> Any:
        growthbook.set_attributes({"id": user, "country": "de"})
        return growthbook.eval_feature("button").value

    return variant


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--users", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()

    users = [f"user_{number}" for number in range(options.users)]
    both = {"growthbook": theirs(), "ours": ours()}
    took: dict[str, list[float]] = {name: [] for name in both}
    for _ in range(options.rounds):
        for name, variant in both.items():
            began = time.thread_time_ns()
            for user in users:
                variant(user)
            took[name].append((time.thread_time_ns() - began) / len(users) / 1000)
    reference = statistics.median(took["growthbook"])
    for name, variant in both.items():
        median = statistics.median(took[name])
        shares = Counter(variant(user) for user in users)
        print(f"{name:12}{median:8.2f} us   {median / reference:.2f} times   {dict(sorted(shares.items()))}")


if __name__ == "__main__":
    main()
