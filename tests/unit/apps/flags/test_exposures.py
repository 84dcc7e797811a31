import asyncio
import tracemalloc

import pytest

from kvstore.apps.flags import exposures
from kvstore.apps.flags.exposures import Exposure, Reporter
from kvstore.errors import InvalidArgument
from kvstore.rules.experiments.experiment import Variant


def report(reporter, users):
    for user in users:
        reporter.report(Exposure("e", user, Variant("a", "a", "split")), 1)


def test_the_user_who_was_exposed_longest_ago_is_forgotten(monkeypatch):
    monkeypatch.setattr(exposures, "REPORTED_MAX", 2)
    users = []
    report(Reporter(lambda each: users.append(each.user), True, is_async=False), "abacab")
    assert users == [*"abcb"]


@pytest.mark.slow
def test_the_memory_is_bounded_however_long_the_names_are(monkeypatch):
    monkeypatch.setattr(exposures, "REPORTED_MAX", exposures.REPORTED_MAX // 128)
    reporter = Reporter(lambda each: None, True, is_async=False)
    tracemalloc.start()
    try:
        report(reporter, (f"{number:1000}" for number in range(5000)))
        kept = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, exposures.__file__)])
    finally:
        tracemalloc.stop()
    assert sum(each.size for each in kept.traces) < (25 << 20) // 128


async def test_an_exposure_whose_task_failed_is_reported_again():
    calls = []

    async def record(exposure):
        calls.append(exposure)
        await asyncio.sleep(0)
        if len(calls) == 1:
            raise OSError("no analytics")

    reporter = Reporter(record, True, is_async=True)
    reporter.use_running_loop()
    for _ in range(3):
        report(reporter, "aa")
        await reporter.wait_for_tasks()
    assert len(calls) == 2


def test_arguments_without_effect_are_refused():
    with pytest.raises(InvalidArgument, match="exposure_once has no effect"):
        Reporter(None, True, is_async=False)
    with pytest.raises(TypeError, match="on_exposure must be a function"):
        Reporter([], False, is_async=False)
