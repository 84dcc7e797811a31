"""Django's own tests of caches and sessions pass."""

import os
import re
import subprocess
import sys

import pytest

from chaos.targets.local import PROJECT
from tests.support.local_cluster import served_cluster

pytestmark = pytest.mark.slow


def test_the_tests_of_django_pass(tmp_path):
    with served_cluster(tmp_path, shards=2) as cluster:
        variables = {"KVCTL_ENDPOINTS": ",".join(cluster.client.values()), "KVCTL_TIMEOUT": "60s"}
        command = [sys.executable, "-m", "tests.programs.django.own_tests"]
        done = subprocess.run(
            command, cwd=PROJECT, env=os.environ | variables, capture_output=True, text=True
        )
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    assert int(re.search(r"Ran (\d+) tests", done.stderr)[1]) > 150
    assert "skipped=" not in done.stderr
