"""BullMQ, bull and Redisson, whose scripts need `cmsgpack` and `struct`."""

import json
import os
from pathlib import Path

import pytest
import redis

from tests.programs import installed
from tests.programs.installed import BULLMQ
from tests.programs.redis.servers import url_of
from tests.programs.running import Program, eventually

pytestmark = [pytest.mark.programs, pytest.mark.timeout(900)]

HERE = Path(__file__).parent
BULL = ("bull@4.16.5",)
REDISSON = "org.redisson:redisson:3.52.0"
KILLS = 5
JOBS_PER_KILL = 100


def node(packages, script, *arguments):
    environment = os.environ | {"NODE_PATH": str(installed.npm(*packages))}
    return Program(["node", HERE / script, *arguments], env=environment)


def resume(program):
    print(file=program.process.stdin, flush=True)


def seen_by(program, server):
    with program:
        assert program.lines(1) == ["working"]
        server.disturb()
        resume(program)
        return json.loads(*program.lines(1))


def test_bullmq_runs_delays_retries_priorities_and_a_flow_and_tells_their_events(server):
    seen = seen_by(node(BULLMQ, "bullmq.js", "features", server.address), server)
    assert seen.pop("delayed_ms") >= 1000
    assert seen == {
        "order": [1, 2, 3, 2097151],
        "retries": 2,
        "progress": [{"share": 0.5}],
        "sum": 14,
        "failure": "never",
        "counts": {"completed": 10, "failed": 1, "active": 0, "waiting": 0, "delayed": 0},
    }


def test_bullmq_loses_no_job_through_five_kills(empty_nodes):
    """Each kill comes in the midst of adding and working. Every job must run exactly once."""
    address = empty_nodes.follower()
    with node(BULLMQ, "bullmq.js", "stream", address) as program, redis.from_url(url_of(address)) as client:

        def wait_for_more_jobs():
            goal = client.zcard("bull:jobs:completed") + JOBS_PER_KILL
            eventually(lambda: client.zcard("bull:jobs:completed") >= goal)

        wait_for_more_jobs()
        for _ in range(KILLS):
            empty_nodes.kill_leader(address)
            wait_for_more_jobs()
        resume(program)
        seen = json.loads(*program.lines(1))
    assert sorted(seen["ran"]) == list(range(seen["acknowledged"]))
    assert seen["counts"] == {"completed": seen["acknowledged"], "failed": 0, "active": 0, "waiting": 0}


def test_bullmq_moves_2000_jobs_that_are_due_at_once_and_adds_a_large_flow(empty_nodes):
    """A database other than 0 does not have the scripts' sources, so they travel with the flow."""
    with node(BULLMQ, "bullmq.js", "backlog", empty_nodes.follower(), "2") as program:
        assert json.loads(*program.lines(1)) == {"listed": 2000, "moved": 2000, "children": 1000}


def test_bull_runs_delays_retries_and_priorities(server):
    seen = seen_by(node(BULL, "bull.js", server.address), server)
    assert seen.pop("delayed_ms") >= 1000
    counts = {"completed": 5, "failed": 1, "active": 0, "waiting": 0, "delayed": 0, "paused": 0}
    assert seen == {"order": [1, 2, 3], "retries": 2, "failure": "never", "counts": counts}


def test_redisson_has_a_map_cache_a_rate_limiter_and_a_delayed_queue(server):
    java = ["java", "-XX:TieredStopAtLevel=1", "-cp", installed.maven(REDISSON)]
    seen = seen_by(Program([*java, HERE / "RedissonObjects.java", server.address]), server)
    assert seen.pop("waited_ms") >= 600
    assert seen.pop("delayed_ms") >= 1000
    assert seen == {
        "updated": ["old", "new"],
        "expired": "short",
        "cached": {"long": "new"},
        "permits": [True, False, True, False],
        "taken": ["first", "second"],
        "waiting": ["never"],
    }
