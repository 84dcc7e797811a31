"""Settings for all tests, and the distribution of the suite over workers.

Plain `pytest` runs on three workers (pytest-xdist). One worker starts with the integration tests, which wait
for their processes half of the time; the others start with the CPU-bound tests. If a test, folder or marker
is selected, pytest uses no workers, so that output, debugger and timings work as usual. `-n` overrides both.

With KVSTORE_TESTS_SKIP_NOTHING set (as in `.ci/run`), a skipped test fails.
"""

import gc
import os
import re
import signal
import sys
import threading
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

import pytest

from tests import selection

if TYPE_CHECKING:
    from xdist.scheduler import LoadScopeScheduling

# A shell starts background jobs with SIGINT ignored, and child processes inherit that. Restore the handler,
# or the processes in tests of Ctrl-C would ignore the signal.
signal.signal(signal.SIGINT, signal.default_int_handler)
# Likewise, nohup ignores SIGHUP.
if hasattr(signal, "SIGHUP"):
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Always write bytecode, so that workers and node processes need not compile the source again.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# Otherwise gRPC restarts its threads in a forked child, and they may abort it before it has executed a node.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

WORKERS = 3
"""Chosen for a machine with two cores."""
PROCESSES = "tests/integration/"
"""These tests run in sequence on one worker: there are too few cores for several clusters at once. The slow
ones do not, because `.ci/run` gives them two workers of their own."""
LONGEST = (
    "tests/released/",
    *(PROCESSES + name for name in ("most_expensive/", "test_upgrade", "test_pages")),
    PROCESSES,
    "tests/sim/runs/",
    "tests/sim/world/",
    "tests/sim/",
)
"""Started first, so that the run does not end with one worker still busy with them."""
MARKS_OF_A_FILE = re.compile(r"^pytestmark = (.*)", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", metavar="SEED", help="run a sample of files and rows, as .ci/run does")
    parser.addoption("--rows", metavar="N", type=int, help="with --sample: every test, with one row in N")
    parser.addoption("--tests", metavar="N", type=int, help="with --sample: N tests, from the files in turn")
    parser.addoption("--part", metavar="K/N", help="run the Kth of N parts of the tests")


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    option = config.option
    is_asked = getattr(option, "numprocesses", 0) is not None  # True also without pytest-xdist
    is_whole = (
        config.args_source is pytest.Config.ArgsSource.TESTPATHS
        and has_default_markers(config)
        and not option.keyword
    )
    if is_whole and not (is_asked or is_worker(config) or option.usepdb or option.capture == "no"):
        option.numprocesses = WORKERS


def pytest_configure(config: pytest.Config) -> None:
    """pytest rewrites the asserts of every package that has a plugin, and has no setting against it. Ours
    should run as it ships, from the same bytecode as the nodes' processes."""
    getattr(config.pluginmanager.rewrite_hook, "_must_rewrite", set()).discard("kvstore")


def has_default_markers(config: pytest.Config) -> bool:
    return config.option.markexpr in config.getini("addopts")


def is_worker(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> LoadScopeScheduling | None:
    from xdist.scheduler import LoadScopeScheduling

    _read_warnings_in_turn()
    if config.option.dist == "worksteal":
        return None

    class ByFile(LoadScopeScheduling):
        """Keeps a file's tests on one worker, so that module-scoped fixtures are created once."""

        def _split_scope(self, nodeid: str) -> str:
            return _sequence_of(nodeid, config)

    config.option.loadscopereorder = False
    return ByFile(config, log)


def _read_warnings_in_turn() -> None:
    """Each worker's thread in the controller imports the module of a warning that it receives. Two threads
    that import `jwt` at once can deadlock in its extension modules."""
    from xdist import workermanage

    lock, unserialize = threading.Lock(), workermanage.unserialize_warning_message

    def in_turn(message: dict[str, Any]) -> Any:
        with lock:
            return unserialize(message)

    workermanage.unserialize_warning_message = in_turn


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector off the test items. It would scan them again and again while they are
    created, and later stall the running test."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000, 20, 20)
        gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file if the default markers deselect all its tests: each worker would pay for it."""
    if has_default_markers(config) and collection_path.match("test_*.py"):
        marks = "".join(MARKS_OF_A_FILE.findall(collection_path.read_text(encoding="utf-8")))
        if set(re.findall(r"mark\.(\w+)", marks)) & set(re.findall(r"\w+", config.option.markexpr)):
            return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Each worker imports the files in another order. In a fresh clone they then share the work of compiling,
    instead of all doing the same at once."""
    report = yield
    if is_worker(collector.config) and isinstance(collector, pytest.Directory):
        Random(os.environ["PYTEST_XDIST_WORKER"]).shuffle(report.result)
    return report


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Runs last, to choose among the tests that `-m` and `-k` have left."""
    chosen = selection.chosen(items, config.option)
    config.hook.pytest_deselected(items=list(set(items) - set(chosen)))
    items[:] = chosen
    if is_worker(config):
        items.sort(key=lambda item: (_turn(_sequence_of(item.nodeid, config)), str(item.path)))


def pytest_collection_finish(session: pytest.Session) -> None:
    """Hypothesis parses all imported source for constants to draw, which takes longer than the properties of
    the default set. It has no setting for that. The slow properties do get the constants."""
    providers: Any = sys.modules.get("hypothesis.internal.conjecture.providers")
    if has_default_markers(session.config) and hasattr(providers, "_local_constants"):
        providers._get_local_constants = lambda: providers._local_constants


def pytest_sessionfinish() -> None:
    """A worker is interrupted if it takes five seconds to exit, as the last garbage collections can."""
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    """`--durations` also sums the time by file, which shows what many small tests cost."""
    if config.option.durations is None:
        return
    seconds: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    terminalreporter.section(f"slowest files, of {seconds.total():.0f}s in all")
    for path, spent_s in seconds.most_common(config.option.durations or None):
        terminalreporter.line(f"{spent_s:7.1f}s {path}")


def _sequence_of(nodeid: str, config: pytest.Config) -> str:
    is_in_sequence = nodeid.startswith(PROCESSES) and config.option.markexpr != "slow"
    return PROCESSES if is_in_sequence else nodeid.partition("::")[0]


def _turn(sequence: str) -> int:
    return next((turn for turn, start in enumerate(LONGEST) if sequence.startswith(start)), len(LONGEST))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    reason = report.longrepr[2] if report.skipped and isinstance(report.longrepr, tuple) else ""
    if reason and os.environ.get("KVSTORE_TESTS_SKIP_NOTHING"):
        report.outcome, report.longrepr = "failed", f"{reason}, and KVSTORE_TESTS_SKIP_NOTHING is set"
    return report
