"""Order, batches, back pressure and the end of a connection."""

from random import Random

import pytest

from kvstore.base.config.settings import RedisSettings
from kvstore.ports.redis.engine.table import COMMANDS
from kvstore.ports.redis.resp import connection
from kvstore.ports.redis.resp.handlers import HANDLERS
from tests.support.redis_calls import packed
from tests.unit.ports.redis.resp.nodes import PortNode

UNKNOWN = "-ERR unknown command 'NOPE', with args beginning with: "


def test_every_command_has_a_handler():
    assert {each.name for each in COMMANDS.values() if each.handler is None} <= HANDLERS.keys()


def test_the_help_that_an_unknown_subcommand_points_to_exists(client):
    for name in sorted({name.partition(b"|")[0].upper().decode() for name in COMMANDS if b"|" in name}):
        assert client(name, "NOPE").endswith(f"Try {name} HELP.")
        assert "+HELP" in client(name, "HELP")
    assert client("CONFIG", "HELP") == ["+CONFIG has these subcommands here:", "+GET", "+HELP", "+SET"]


def test_a_pipeline_is_one_batch_with_its_errors_and_transactions_in_place(node, client):
    replies = client.send("SET a 1", "NOPE", "MULTI", "INCR a", "EXEC", "GET a")
    assert replies == ["+OK", UNKNOWN, "+OK", "+QUEUED", [2], b"2"]
    assert [len(batch.commands) for batch in node.redis.batches] == [3]
    assert node.metric('kv_redis_commands_total{command="incr"}') == 1
    assert node.metric('kv_redis_errors_total{code="ERR"}') == 1


def test_a_single_command_needs_no_coroutine_and_is_counted(node, client, monkeypatch):
    node.client()("SUBSCRIBE", "news")
    monkeypatch.delattr(connection, "spawn")
    assert [client("SET", "a", "x"), client("GET", "a"), client("INCR", "a")[:4]] == ["+OK", b"x", "-ERR"]
    assert node.metric('kv_redis_commands_total{command="get"}') == 1
    assert node.metric('kv_redis_errors_total{code="ERR"}') == 1
    assert node.metric("kv_redis_batch_duration_seconds_count") == 3


def test_what_arrives_behind_a_single_command_waits_for_it(node, client):
    held = node.redis.held = []
    assert client.send("INCR a") == client.send("PING") == client.send("INCR a") == []
    client.connection.end()
    node.redis.held = None
    (run,) = held
    run()
    assert (client.read(), client.ending) == ([1, "+PONG", 2], "closed")


def test_the_reply_to_a_single_command_is_dropped_if_its_client_has_left(node, client):
    node.redis.held = []
    client.send("INCR a")
    client.connection.on_lost()
    assert not client.connection.is_serving
    node.redis.held.pop()()
    assert client.read() == []


@pytest.mark.parametrize("broken", ["command_counts", "command_seconds"], ids=["before", "after"])
def test_a_bug_around_a_single_command_closes_its_connection(node, client, broken):
    getattr(node.port, broken).clear()
    node.redis.held = []
    client.connection.receive(packed(["GET", "a"]))
    for run in node.redis.held:
        run()
    assert client.read() == ["-ERR outcome unknown: the node failed to handle this; its log says more"]
    assert client.ending == "refused"


def test_select_and_hello_take_effect_between_batches(node, client):
    client.send("GET a", "SELECT 16", "GET a", "PUBLISH c m", "HELLO 3", "GET a")
    assert [(batch.database, batch.protocol) for batch in node.redis.batches] == [
        (0, 2),
        (16, 2),
        (0, 2),
        (16, 3),
    ]
    assert client("SELECT", 17) == "-ERR DB index is out of range"


def test_a_long_pipeline_is_read_in_several_turns_and_stays_one_batch(node, client):
    client.connection.receive(packed(["INCR", "a"]) * 250)
    assert node.port.command_counts["incr"] == connection.COMMANDS_IN_A_TURN_MAX
    assert (client.read(), len(node.redis.batches)) == (list(range(1, 251)), 1)


@pytest.mark.slow
def test_batches_are_bounded_in_steps_and_bytes(node, client):
    assert client.send(*["INCR a"] * 2001) == list(range(1, 2002))
    client.send(*[["SET", "a", "x" * 600_000]] * 3)
    assert [len(batch.commands) for batch in node.redis.batches] == [1000, 1000, 1, 2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_replies_do_not_depend_on_timing(seed):
    rng = Random(seed)
    choices = ["INCR a", "GET a", "NOPE", "PING", "MULTI", "EXEC", "DISCARD", "SELECT 1", "SELECT 0", "GET"]
    commands = rng.choices(choices, k=300)
    calm = PortNode().client()
    expected = [calm(*command.split()) for command in commands]

    node = PortNode()
    client, content = node.client(), b"".join(packed(command.split()) for command in commands)
    held = node.redis.held = []
    node.runtime.tick_s = 0.001
    while content or client.connection.is_serving:
        node.redis.steps_max, size = rng.randint(1, 4), rng.randint(1, 200)
        if content and rng.random() < 0.3:
            client.connection.receive(content[:size])
            content = content[size:]
        elif held and rng.random() < 0.7:
            held.pop()()
        else:
            client.is_paused = rng.random() < 0.3
            client.connection.on_drain()
            node.runtime.turn()
        assert len(held) <= 1
    assert client.read() == expected


@pytest.mark.slow
def test_no_command_starts_while_the_client_does_not_read(node, client):
    node.redis.steps_max, client.is_paused = 1, True
    assert client.send("INCR a", "NOPE", "INCR a") == [1, UNKNOWN]
    assert len(node.redis.batches) == 1
    # A client that writes its whole pipeline first must be able to finish that.
    client.send(["SET", "b", "x" * 100_000])
    assert (client.is_input_held, client.held_bytes > 100_000) == (False, True)
    client.is_paused = False
    client.connection.on_drain()
    assert (client.read(), client.held_bytes) == ([2, "+OK"], 0)


def test_input_is_held_back_behind_a_batch(node, client):
    held = node.redis.held = []
    client.send("GET a")
    client.send(["SET", "b", "x" * 100_000])
    assert client.is_input_held
    held.pop()()
    assert (client.read(), client.is_input_held) == ([None], False)


def test_only_the_rest_of_a_command_is_awaited(client):
    client.connection.receive(b"*2\r\n$5\r\n")
    assert client.is_input_awaited
    client.connection.receive(b"HELLO\r\n$1\r\n3\r\n")
    assert not client.is_input_awaited


def test_a_command_above_the_limit_is_refused_and_the_connection_stays():
    client = PortNode(redis=RedisSettings(write_bytes_max=1024)).client()
    assert client.send(["SET", "a", "x" * 1000], "GET a") == [
        "-ERR the command has 1052 bytes, redis.write_bytes_max is 1024",
        None,
    ]
    replies = client.send("MULTI", *[["SET", "a", "x" * 500]] * 2, "EXEC", "GET a")
    assert replies[2].startswith("-ERR the transaction has 1104 bytes")
    assert replies[3:] == ["-EXECABORT Transaction discarded because of previous errors.", None]


def test_a_protocol_error_comes_after_the_earlier_replies(client):
    client.connection.receive(b"INCR a\r\n*1\r\n$x\r\nINCR a\r\n")
    assert (client.read(), client.ending) == ([1, "-ERR Protocol error: invalid bulk length"], "refused")


@pytest.mark.parametrize("start", [b"POST / HTTP/1.1\r\n", b"GET / HTTP/1.1\r\nhOST: a\r\n"])
def test_a_request_of_a_browser_runs_nothing(node, client, start):
    client.connection.receive(start + b"\r\nSET a 1\r\n")
    assert (client.ending, node.redis.batches) == ("dropped", [])


def test_quit_ends_after_the_earlier_replies(node, client):
    assert (client.send("INCR a", "QUIT", "INCR a"), client.ending) == ([1, "+OK"], "closed")
    assert (len(node.redis.batches), node.port.connections) == (1, {})


def test_a_half_closed_connection_gets_its_replies(node, client):
    held = node.redis.held = []
    client.send("RPUSH l x", "BLPOP l 0", "PING")
    client.connection.end()
    while held:
        held.pop()()
        node.runtime.turn()
    assert (client.read(), client.ending) == ([1, [b"l", b"x"], "+PONG"], "closed")


@pytest.mark.parametrize("error", ["-TRYAGAIN no leader", "-ERR outcome unknown: no leader"])
@pytest.mark.parametrize("command", ["BLPOP l 0", "FLUSHDB"])
def test_a_node_that_stops_without_a_leader_gives_a_wait_no_error(node, client, command, error):
    held = node.redis.held = []
    node.redis.error = f"{error}\r\n".encode()
    client.send(command)
    node.port.stop()
    held.pop()()
    assert (client.read(), client.ending) == ([error] * (command == "FLUSHDB"), "closed")


@pytest.mark.parametrize("how", ["lost", "half-closed", "stopped"])
def test_the_end_of_a_connection_ends_its_wait_and_what_comes_after(node, client, how):
    assert client.send("INCR a", "BLPOP l 0", "INCR a") == [1]
    assert (len(node.redis.waits), node.metric("kv_redis_blocked_clients")) == (1, 1)
    {"lost": client.connection.on_lost, "half-closed": client.connection.end, "stopped": node.port.stop}[
        how
    ]()
    assert (client.read(), node.redis.waits, node.port.connections) == ([], [], {})
    assert node.client()("GET", "a") == b"1"


def test_a_blocked_connection_is_read_on_up_to_a_limit(node, client, monkeypatch):
    monkeypatch.setattr(connection, "BACKLOG_BYTES_MAX", 150_000)
    client.send("BLPOP l 0")
    assert (client.send(["ECHO", "x" * 100_000]), client.is_input_held) == ([], False)
    assert "behind a blocking command" in client("ECHO", "x" * 100_000)
    assert (client.ending, node.redis.waits) == ("refused", [])


def test_a_stopping_node_answers_a_command_that_was_on_its_way(node, client):
    node.port.stop()
    assert (client("INCR", "a"), client.ending) == (1, "closed")


def test_before_the_founding_everything_gets_loading(node, client):
    node.view.cluster_id = lambda: b""
    assert all(reply.startswith("-LOADING") for reply in client.send("PING", "GET a", "SUBSCRIBE c"))
    del node.view.cluster_id
    assert client("PING") == "+PONG"


def test_a_mistake_of_ours_costs_only_that_connection(node, client, caplog):
    node.redis.run = lambda *arguments: 1 / 0
    assert client("GET", "a").startswith("-ERR outcome unknown")
    assert (client.ending, "ZeroDivisionError" in caplog.text) == ("refused", True)
    assert node.client()("PING") == "+PONG"


@pytest.mark.slow
def test_odd_arguments_get_replies(node):
    rng, client = Random(1), node.client()
    words = [
        b"",
        b"2",
        b"3",
        b"-1",
        b"9" * 30,
        b"auth",
        b"setname",
        b"id",
        b"type",
        b"[",
        b"\xff\r\n",
        b"lib-ver",
    ]
    for name in sorted(HANDLERS.keys() - {"quit"}):
        for _ in range(25):
            command = [*name.split("|"), *rng.choices(words, k=rng.randrange(4))]
            assert client.send(command, "RESET")[-1] == "+RESET", command
    assert client.ending is None


@pytest.mark.slow
def test_a_long_reply_is_encoded_in_slices(node, client, monkeypatch):
    async def many(connection, arguments):
        return [0] * 20_000

    turns, take_turn = [], node.port.backend.turns.next
    monkeypatch.setitem(connection.HANDLERS, "command|count", many)
    monkeypatch.setattr("kvstore.base.runtime.turns.SLICE_S", 0)
    monkeypatch.setattr(node.port.backend.turns, "next", lambda: turns.append(1) or take_turn())
    assert client("COMMAND", "COUNT") == [0] * 20_000
    assert len(turns) >= 10


@pytest.mark.slow
def test_the_pieces_of_a_long_command_are_not_all_parsed_in_one_turn(node, client):
    node.runtime.tick_s = 0.002
    command = packed(["DEL", *range(40_000)])
    for at in range(0, len(command), 40_000):
        client.connection.receive(command[at : at + 40_000])
    assert (client.is_input_held, node.redis.batches) == (True, [])
    assert client.read() == [0]
