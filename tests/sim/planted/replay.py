"""Does the simulator find its planted bugs? `python -m tests.sim.planted [NAME ...]` replays their records.

A bug's record is the staged test that it names, or its seed in `planted_seeds.json`. A change to the code
changes what a seed does, so a replay goes on with the following seeds if the recorded one passes. `--record`
writes down the seeds that found the bugs. Exit 1 if a bug is not found.
"""

import argparse
import json
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import NamedTuple

from tests.sim.planted.bugs import MUTATIONS, Mutation
from tests.sim.planted.verdicts import Accident, Result, Verdict, try_seed, try_staged
from tests.sim.runs.aim import Aim

SEEDS_FILE = Path(__file__).with_name("planted_seeds.json")
TRIES = 50
"""A bug that one seed in five finds is missed once in 70,000 replays."""


class Finding(NamedTuple):
    result: Result
    seed: int | None = None

    def __str__(self) -> str:
        if self.result is None:
            return "NOT FOUND"
        by = "staged" if self.seed is None else f"seed {self.seed}"
        kind = "" if isinstance(self.result, Verdict) else "NO VERDICT, "
        return f"{kind}{by}: {self.result.text}"


def recorded_seeds() -> dict[str, int]:
    return json.loads(SEEDS_FILE.read_text())


def replay(bug: Mutation, first_seed: int) -> Finding:
    """The first verdict. If there is none, the first accident. The same seed must pass without the bug."""
    if bug.shown_by:
        return Finding(try_staged(bug))
    missed = Finding(None)
    for seed in range(first_seed, first_seed + TRIES):
        result = try_seed(bug, seed)
        if isinstance(result, Verdict):
            failure = _try_without_bug(bug.aim, seed)
            return Finding(Accident(f"it fails without the bug: {failure.text}") if failure else result, seed)
        if missed.result is None:
            missed = Finding(result, seed)
    return missed


def _try_without_bug(aim: Aim, seed: int) -> Result:
    """A run that fails anyway proves nothing about a bug."""
    return try_seed(Mutation("none", 0, "", nullcontext, aim), seed)


def _record(name: str, seed: int | None) -> None:
    """Also forgets the seeds of bugs that are gone, or that name a staged test now."""
    seeds = recorded_seeds() | {name: seed}
    kept = {each: seeds[each] for each, bug in MUTATIONS.items() if each in seeds and not bug.shown_by}
    SEEDS_FILE.write_text(json.dumps(kept, indent=2, sort_keys=True) + "\n")


def _survey(bug: Mutation, count: int) -> Finding:
    findings = [Finding(try_seed(bug, seed), seed) for seed in range(1, count + 1)]
    finds = [each for each in findings if isinstance(each.result, Verdict)]
    print(f"{len(finds)} of {count} seeds:", end=" ")
    return (finds or [each for each in findings if each.result] or findings)[0]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.planted")
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these bugs")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--record", action="store_true", help="write down the seeds that find the bugs")
    modes.add_argument("--survey", type=int, metavar="N", help="count how many of seeds 1 to N find each")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in MUTATIONS]:
        parser.error(f"no such planted bug: {', '.join(unknown)}")
    names, missed = options.names or list(MUTATIONS), 0
    for name in names:
        bug, started = MUTATIONS[name], time.process_time()
        if options.survey and not bug.shown_by:
            found = _survey(bug, options.survey)
        else:
            found = replay(bug, recorded_seeds().get(name, 1))
        if options.record and isinstance(found.result, Verdict):
            _record(name, found.seed)
        missed += not isinstance(found.result, Verdict)
        print(f"{name:40} {time.process_time() - started:5.1f} s  {found}".splitlines()[0][:200], flush=True)
    print(
        f"{len(names) - missed} of {len(names)} were found, in {time.process_time():.0f} s of processor time"
    )
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
