"""Runs a seed or a staged test with a planted bug, and tells a check's verdict from an accident.

A patch that no longer fits the code raises an exception. The node may catch it and answer 500, or stop, and
then some check fails although it never saw the bug. So a run in which such an exception was raised anywhere
has no verdict.

That includes an `assert` of the node. These are accidents too:

- A node's own alarm, such as its report of differing state hashes. It fails an ordinary seed, but it is
  part of the code under test, and a real bug may silence it. The simulator compares the replicas itself.
- A verdict that does not match the bug's `sign`, or a seed that also fails without the bug.

A node that stops or quarantines a replica on purpose is no accident. The checks judge what follows, such as
a shard that stays without a leader, or a quarantine on a disk that was never damaged.
"""

import gc
import logging
import pkgutil
import re
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import Promise
from tests.sim.__main__ import KINDS
from tests.sim.planted.plant import Mutation
from tests.sim.runs.scenario import Scenario
from tests.sim.world.cluster import Process
from tests.sim.world.world import SimRuntime
from tests.support.checks import is_check
from tests.support.sim_files import Crashed


@dataclass(frozen=True)
class Verdict:
    """What a checker, an invariant or a staged test's assertion said. Only this is a find."""

    text: str


@dataclass(frozen=True)
class Accident:
    """Any other failure: an exception in the patch, the harness or the node, or a node's own alarm."""

    text: str


type Result = Verdict | Accident | None
"""None if the run passed."""


class _Over(BaseException):
    """Ends a run at its first failure."""


def try_seed(bug: Mutation, seed: int, *, check_invariants: bool = True) -> Result:
    with _accidents() as accidents:
        try:
            with bug.plant():
                kind = KINDS[bug.aim.scenario] if bug.aim.scenario else Scenario
                scenario = kind(seed, check_invariants=check_invariants, fault_s=bug.aim.fault_s, aim=bug.aim)
                _run_until_failure(scenario, accidents)
        except Exception as error:  # noqa: BLE001 - reported as an accident
            accidents.append(_accident(error))
    if accidents:
        return accidents[0]
    if scenario.failures:
        return _verdict(bug, scenario.failures)
    return Accident(scenario.errors[0]) if scenario.errors else None


def _run_until_failure(scenario: Scenario, accidents: list[Accident]) -> None:
    after_event = scenario.world.after_event

    def look() -> None:
        after_event()
        if scenario.failures or accidents:
            raise _Over

    scenario.world.after_event = look
    gc.disable()
    try:
        with suppress(_Over):
            scenario.run()
    finally:
        gc.enable()


def staged_test_of(bug: Mutation) -> Callable[[], None]:
    path, _, name = bug.shown_by.partition("::")
    return pkgutil.resolve_name(f"{path.removesuffix('.py').replace('/', '.')}:{name}")


def try_staged(bug: Mutation) -> Result:
    test, result = staged_test_of(bug), None
    with _accidents() as accidents:
        try:
            with bug.plant():
                test()
        except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001 - reported as an accident
            result = _verdict(bug, [str(error) or _place(error)]) if is_check(error) else _accident(error)
    return accidents[0] if accidents else result


def _verdict(bug: Mutation, said: list[str]) -> Verdict | Accident:
    fitting = [each for each in said if re.search(bug.sign, each)]
    return Verdict(fitting[0]) if fitting else Accident(f"expected {bug.sign!r}, but: {said[0]}")


def _accident(error: BaseException) -> Accident:
    return Accident(f"{error!r} at {_place(error)}")


def _place(error: BaseException) -> str:
    frames = traceback.extract_tb(error.__traceback__)
    return f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else "an unknown place"


@contextmanager
def _accidents() -> Iterator[list[Accident]]:
    """Collect the unintended exceptions that a node catches: in coroutines, in threads, in handlers that log
    them, and those with which it exits. The project's own errors and those of the disk are intended."""
    found: list[Accident] = []
    fail, on_fatal, in_thread = Promise.fail, Process._on_fatal, SimRuntime.in_thread

    def note(error: BaseException | None) -> None:
        if error is None or isinstance(error, OSError | Crashed):
            return
        if not type(error).__module__.startswith("kvstore."):
            found.append(_accident(error))
        elif isinstance(error.__cause__, TypeError | AttributeError | NameError):
            note(error.__cause__)

    def noting(method: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
        return lambda self, error: note(error) or method(self, error)

    def in_noted_thread(runtime: SimRuntime, work: Any, done: Any, **how: Any) -> None:
        in_thread(runtime, work, lambda result, error: note(error) or done(result, error), **how)

    handler, log = logging.Handler(), logging.getLogger("kvstore")
    with (
        patch.object(Promise, "fail", noting(fail)),
        patch.object(Process, "_on_fatal", noting(on_fatal)),
        patch.object(SimRuntime, "in_thread", in_noted_thread),
        patch.object(handler, "emit", lambda record: note(record.exc_info and record.exc_info[1])),
        patch.multiple(log, handlers=[handler], propagate=False),
    ):
        yield found
