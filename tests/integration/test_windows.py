import subprocess
import sys

import pytest

from tests.support.local_cluster import PROJECT, served_cluster

PROGRAM = """
import tests.support.as_on_windows
import sys
from kvstore.cli.main import cli

for line in sys.argv[2:]:
    try:
        cli(["--endpoints", sys.argv[1], "--timeout", "60s", *line.split()])
    except SystemExit as end:
        assert not end.code, line
"""


@pytest.mark.slow
def test_kvctl_talks_to_a_cluster(tmp_path):
    lines = [
        *("put motd hello", "get motd", "watch motd --snapshot -n 1", "export", "queue put mail a"),
        *(
            "cluster status",
            "node ls",
            "limit ls",
            "bench put --duration 200ms",
            f"debug {tmp_path}/d.tar.gz",
        ),
    ]
    with served_cluster(tmp_path, nodes=1, shards=1) as cluster:
        command = [sys.executable, "-c", PROGRAM, cluster.client["n1"], *lines]
        assert "hello" in subprocess.check_output(command, cwd=PROJECT, text=True)
