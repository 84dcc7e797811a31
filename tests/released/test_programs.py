"""The client tests and the documented examples of each release pass with today's package."""

import os
import shutil
import subprocess
import sys
from functools import cache
from xml.etree import ElementTree

import pytest

from kvstore.ports.etcd.api.methods import VERSION as ETCD_VERSION
from tests.released.differences import assert_listed
from tests.released.selection import select
from tests.support.releases import PROJECT, RELEASES, check_out
from tests.support.shares import oldest_and_newest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def tree_of(tmp_path_factory):
    """Returns a release's files, for reading only. `select` parses each tree once."""
    return cache(lambda release: check_out(RELEASES[release], tmp_path_factory.mktemp("release")))


@pytest.mark.parametrize("release", oldest_and_newest(RELEASES))
def test_the_tests_and_examples_of_a_release_pass(release, tree_of, tmp_path_factory):
    root = check_out(RELEASES[release], tmp_path_factory.mktemp("release"))
    later = map(tree_of, list(RELEASES)[list(RELEASES).index(release) + 1 :])
    arguments = select(root, [*later, PROJECT])
    assert arguments
    shutil.rmtree(root / "kvstore")
    (root / "kvstore").symlink_to(PROJECT / "kvstore")
    for helper in (root / "tests/support").glob("*.py"):
        # Fake nodes place keys with an internal package.
        helper.write_text(helper.read_text().replace("kvstore.placement", "kvstore.core.placement"))
    for page in root.glob("docs/guides/etcd.md"):
        page.write_text(page.read_text().replace("3.5.21", ETCD_VERSION))
    if (root / "tests/support/live_cluster.py").exists():
        for folder in ("tests/support", "tests/sim"):
            shutil.copytree(PROJECT / folder, root / folder, dirs_exist_ok=True)
    shutil.copy(PROJECT / "tests/released/old_races.py", root)
    options = ["-m", "", "--tb=short", "--junitxml=report.xml", f"--basetemp={tmp_path_factory.mktemp('t')}"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "old_races", *options, *arguments],
        cwd=root,
        env=environment | {"PYTHONPATH": str(root)},
        capture_output=True,
        text=True,
        check=False,
    )
    endings = (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)
    assert done.returncode in endings, done.stdout + done.stderr
    print(done.stdout.splitlines()[-1])
    failures = {
        f"{case.get('classname').removeprefix('tests.')}::{case.get('name')}": problem.text
        for case in ElementTree.parse(root / "report.xml").iter("testcase")
        for problem in (*case.iter("failure"), *case.iter("error"))
    }
    assert_listed(release, failures, of_tests=True)
