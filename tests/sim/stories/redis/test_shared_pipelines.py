"""The single commands of many connections share a pipeline, and each gets its own reply."""

from unittest.mock import patch

import pytest

from kvstore.ports.redis.service.origin.sender import Sender
from kvstore.ports.redis.service.sweeps import RedisSweeps
from kvstore.wire.peer import ForwardRedis
from tests.sim.stages.redis_channels import Client
from tests.sim.stages.redis_stages import RedisScript
from tests.sim.stages.script import N1, N2


def together(script, clients, commands, meanwhile=lambda: None):
    """The node is frozen while the commands arrive, so that it reads them in one turn."""
    script.freeze(N2, 0.05)
    for client, command in zip(clients, commands, strict=True):
        client.link.send(command.split())
    with patch.object(Sender, "run", autospec=True, side_effect=Sender.run) as run:
        meanwhile()
        script.run_until(
            lambda: all(each.received or not each.link.is_open for each in clients), 20.0, "all are answered"
        )
    assert any(len(call.args[1].commands) > 1 for call in run.call_args_list)
    return [each.received.pop() for each in clients if each.link.is_open]


@pytest.fixture
def script():
    script = RedisScript()
    script.lead(N1)
    return script


@pytest.fixture
def clients(script):
    clients = [Client(script, N2) for _ in range(8)]
    assert {each(f"SET k{at} {at}") for at, each in enumerate(clients)} == {"OK"}
    return clients


def test_an_error_a_disconnect_or_another_database_affects_no_other_connection(script, clients):
    clients[1]("SET k1 text")
    clients[7]("SELECT 1")
    replies = together(script, clients, [f"INCR k{at}" for at in range(8)], clients[0].link.close)
    assert replies == ["ERR value is not an integer or out of range", 3, 4, 5, 6, 7, 1]
    assert clients[1]("GET k0") == "1"


@pytest.mark.slow
def test_commands_behind_large_replies_are_sent_again(script, clients):
    clients[0]("SET", "large", large := "x" * 600_000)
    assert together(script, clients, ["GET large", "GET k1"] * 4) == [large, "1"] * 4


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [0.05, 0.052, 0.054])
def test_each_command_runs_once_if_the_leader_dies(script, clients, after_s):
    replies = together(script, clients, ["INCR n"] * 8, lambda: (script.run(after_s), script.kill(N1)))
    assert (sorted(replies), clients[0]("GET n")) == ([*range(1, 9)], "8")


def test_a_full_quota_refuses_only_the_commands_that_add_to_it(script, clients):
    quota = b'{"redis": 0, "max_keys": 8}'
    assert script.ask(N1, "PUT", "/v1/quotas/q", quota, {"Content-Type": "application/json"}).status == 200
    replies = together(script, clients, ["SET k0 v", "SET new v"] * 4)
    assert [reply.split()[0] for reply in replies] == ["OK", "OOM"] * 4


@pytest.mark.slow
def test_commands_outwait_a_long_flush_unless_their_client_has_left(script, clients):
    def leave_and_wait():
        script.run(1.0)
        clients[0].link.close()
        script.run(6.0)
        assert not any(each.received for each in clients)
        sweep.side_effect = real_sweep

    clients[0]("MSET " + " ".join(f"k{n} 100" for n in range(1500)))
    real_sweep = RedisSweeps.sweep
    with patch.object(RedisSweeps, "sweep", autospec=True) as sweep:
        assert clients[0]("FLUSHDB") == "OK"
        replies = together(script, clients, ["INCR k1499"] * 4 + ["GET k999"] * 4, leave_and_wait)
    assert (sorted(replies[:3]), replies[3:]) == ([1, 2, 3], [None] * 4)


def test_reads_do_not_go_through_the_log_with_anothers_read_of_an_expiring_key(script, clients, monkeypatch):
    """Only the leader knows whether the key has expired, and no write reaches it here."""
    monkeypatch.setattr("kvstore.ports.redis.service.execution.overlay.CLOCK_DOUBT_MS", 5000)
    clients[0]("SET k0 v PX 3000")
    script.hold_all(ForwardRedis)
    script.freeze(N2, 0.05)
    for at, client in enumerate(clients):
        client.link.send(["GET", f"k{at}"])
        script.run(0.003)
    script.run(1.0)
    assert [each.received for each in clients] == [[], *([str(at)] for at in range(1, 8))]
