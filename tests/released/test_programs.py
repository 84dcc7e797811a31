"""The client tests and the documented examples of the last release pass with today's package."""

import os
import shutil
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from tests.released.differences import assert_listed
from tests.released.selection import select
from tests.support.releases import LAST_RELEASE, PROJECT, check_out

pytestmark = [pytest.mark.slow, pytest.mark.always, pytest.mark.timeout(1800)]


def test_the_tests_and_examples_of_the_last_release_pass(tmp_path_factory):
    root = check_out(LAST_RELEASE, tmp_path_factory.mktemp("release"))
    arguments = select(root, PROJECT)
    assert arguments
    # The page's hidden loops wait for a read that a standby refuses. Without the upgrade step they never end.
    page = root / "docs/operations/standby.md"
    page.write_text(page.read_text().replace(" get greeting; do ", " --stale get greeting; do "))
    shutil.rmtree(root / "kvstore")
    (root / "kvstore").symlink_to(PROJECT / "kvstore")
    for folder in ("tests/support", "tests/sim"):
        shutil.copytree(PROJECT / folder, root / folder, dirs_exist_ok=True)
    options = ["-m", "", "--tb=short", "--junitxml=report.xml", f"--basetemp={tmp_path_factory.mktemp('t')}"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--continue-on-collection-errors", *options, *arguments],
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
    assert_listed(failures, of_tests=True)
