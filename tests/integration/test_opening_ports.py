"""A node's first port serves while it binds the others."""

import os
from contextlib import suppress

import pytest

from chaos.targets.local import LocalCluster
from tests.support.processes import until

LATE_PORTS = """
import asyncio, os
from kvstore.server.process import Server

listen = Server._listen_for_protocols

async def listen_late(*arguments, **options):
    while not os.path.exists({gate!r}):
        await asyncio.sleep(0.01)
    await listen(*arguments, **options)

Server._listen_for_protocols = listen_late
"""


@pytest.mark.slow
def test_a_node_answers_before_its_last_port_is_open(tmp_path, monkeypatch):
    gate = tmp_path / "gate"
    (tmp_path / "sitecustomize.py").write_text(LATE_PORTS.format(gate=str(gate)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with LocalCluster(tmp_path / "cluster", nodes=1, shards=1) as cluster:
        cluster.start()

        def answers():
            cluster.complain_about_dead()
            with suppress(OSError):
                return cluster.get("n1", "/v1/kv?prefix=none")

        assert until(answers, 60)["items"] == []
        gate.touch()
        cluster.wait_until_served()
