"""redis-py's own tests pass, but for the reasons in `left_out.py`. Needs root."""

import re
import subprocess
import sys

import pytest

from chaos.targets.local import PROJECT
from tests.integration.page_runs import private_network
from tests.programs import installed

pytestmark = [pytest.mark.programs, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("protocol", ["2", "3"])
@pytest.mark.parametrize("against", ["nodes", "real-redis"])
def test_the_tests_of_redis_py_pass(against, protocol, tmp_path):
    installed.source_of("redis")
    with private_network() as within:
        if not within:
            pytest.skip("needs root, for a network in which no other Redis can be reached")
        command = [*within, sys.executable, "-m", "tests.programs.redis.redis_py", against, tmp_path]
        done = subprocess.run([*command, "--protocol", protocol], cwd=PROJECT, capture_output=True, text=True)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    assert int(re.search(r"(\d+) passed", done.stdout)[1]) > 600
