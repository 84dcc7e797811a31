"""Every script is the module `__main__`, but cached functions of different scripts are different."""

# ruff: noqa: F811 - fixtures

import functools
import runpy
import subprocess
import sys

import pytest

from kvstore.apps import SharedCache
from kvstore.client import Client
from tests.support.either_client import cluster  # noqa: F401

FUNCTION = "def load(number): return [WHAT, {body}]\n"
FORMS = {
    "function": "@cache.cached\n" + FUNCTION,
    "behind another module's wrapper": "@cache.cached\n@wrap\n" + FUNCTION,
    "method": "class Loader:\n    @staticmethod\n    @cache.cached\n    " + FUNCTION + "load = Loader.load\n",
}


def wrap(function):
    return functools.wraps(function)(lambda number: function(number))


@pytest.fixture
def run(cluster, tmp_path):
    lines = iter(range(100))

    def run(file, source, what, module="__main__"):
        path = tmp_path / file
        path.parent.mkdir(exist_ok=True)
        path.write_text("\n" * next(lines) + source + "result = load(7)[0]")
        with Client(*cluster.endpoints, timeout=60) as kv:
            given = {"cache": SharedCache(kv, "reports", replicated=True), "WHAT": what, "wrap": wrap}
            return runpy.run_path(str(path), given, module)["result"]

    return run


@pytest.mark.parametrize("form", FORMS)
def test_only_copies_and_workers_of_one_script_share_results(run, form):
    source = FORMS[form].format(body=1)
    assert run("a/main.py", source, "first") == "first"
    assert run("a/other.py", source, "other name") == "other name"
    assert run("b/main.py", FORMS[form].format(body=2), "other source") == "other source"
    assert run("c/main.py", source, "copy") == "first"
    assert run("d/main.py", source, "worker", "__mp_main__") == "first"


def test_a_script_whose_file_is_replaced_is_known_by_its_code(run):
    replace = "import pathlib; pathlib.Path(__file__).write_text('def f(\\n' * 9)\n"
    for body, what, expected in [(3, "first", "first"), (3, "copy", "first"), (4, "other", "other")]:
        assert run("a/main.py", replace + FORMS["function"].format(body=body), what) == expected


def test_scripts_share_a_named_function(run):
    source = "@cache.cached(name='load')\n" + FUNCTION.format(body=1)
    assert [run(file, source, file) for file in ("a.py", "b.py")] == ["a.py", "a.py"]


SPAWNING = """
import dataclasses, multiprocessing, os, sys
from kvstore.apps import SharedCache
from kvstore.client import Client

@dataclasses.dataclass
class Box:
    number: int

@SharedCache(Client(sys.argv[1], timeout=60), "reports", replicated=True).cached
def load(box):
    return Box(os.getpid())

if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert load(Box(1)) == pool.apply(load, [Box(1)]) != pool.apply(load, [Box(2)]) == load(Box(2))
"""


@pytest.mark.slow
def test_a_spawned_worker_shares_results_and_classes_with_its_parent(cluster, tmp_path):
    (tmp_path / "main.py").write_text(SPAWNING)
    subprocess.run([sys.executable, tmp_path / "main.py", *cluster.endpoints], check=True, timeout=120)
