"""What a connection makes of MULTI and WATCH. `test_like_redis.py` has the replies that Redis gives too."""

import tracemalloc

import pytest

from kvstore.ports.redis.service.wire import Watch

ABORTED = "-EXECABORT Transaction discarded because of previous errors."


def watches_of_exec(node, client):
    assert client.send("MULTI", "EXEC") == ["+OK", []]
    return node.redis.batches[-1].commands[-1].watches


def test_watch_notes_the_revision_after_the_earlier_commands_and_keeps_the_first(node, client):
    client.send("SET a 1", "WATCH a", "SET a 2", "WATCH a b")
    assert watches_of_exec(node, client) == [Watch(b"a", 1), Watch(b"b", 2)]
    assert watches_of_exec(node, client) == []
    for ending in (["UNWATCH"], ["MULTI", "DISCARD"], ["RESET"]):
        client.send("WATCH a", *ending)
        assert watches_of_exec(node, client) == []


def test_exec_does_not_run_unguarded_after_a_failed_watch(node, client):
    node.redis.error = b"-TRYAGAIN no leader\r\n"
    assert client.send("WATCH a", "MULTI", "INCR a", "EXEC") == [
        "-TRYAGAIN no leader",
        "+OK",
        "+QUEUED",
        None,
    ]
    assert node.redis.batches == []


def test_a_watch_in_another_database_is_refused(node, client):
    assert "another database" in client.send("WATCH a", "SELECT 1", "MULTI", "INCR a", "EXEC")[-1]
    assert node.redis.batches == []


def test_commands_that_change_the_connection_are_refused_inside(client):
    for command in ("SELECT 1", "SUBSCRIBE c", "HELLO 3", "CLIENT SETNAME a", "FLUSHALL"):
        refusal = "-ERR Command not allowed inside a transaction"
        assert client.send("MULTI", command, "EXEC") == ["+OK", refusal, ABORTED]


def test_questions_to_the_connection_are_answered_in_their_place(client):
    replies = client.send("MULTI", "INCR a", "CLIENT ID", "UNWATCH", "PING", "EXEC")
    assert replies[-1] == [1, client.connection.id, "+OK", "+PONG"]


def test_a_watch_of_many_keys_ends_with_its_connection(node, client):
    asked = []
    node.redis.revision = lambda context, database, done, keys: asked.append(done)
    client.send("SELECT 16", "WATCH a b c")
    client.connection.on_lost()
    asked.pop()(1, None)
    client.read()
    assert asked == []


def test_questions_are_answered_at_exec(node, client):
    client.send("MULTI", "INFO clients", "PUBSUB NUMSUB c")
    node.client().send("SET a 1", "SUBSCRIBE c")
    info, subscribers = client("EXEC")
    assert (b"connected_clients:2\r\n" in info, subscribers) == (True, [b"c", 1])


@pytest.mark.parametrize(
    "words", [["PUBSUB", "CHANNELS", "c" * 1025], ["INFO", *"x" * 1001], ["CONFIG", "GET", *"x" * 1001]]
)
def test_a_question_that_passes_a_limit_undoes_its_multi(client, words):
    assert "the limit is" in client.send("MULTI", "SET a 1", words, "EXEC")[-1]
    assert client("GET", "a") is None


def test_a_closed_connection_frees_its_multi_and_its_half_sent_command_at_once(client):
    tracemalloc.start()
    client.send("MULTI", ["SET", "a", bytes(1 << 20)])
    client.connection.receive(b"*2\r\n$4\r\nECHO\r\n$2000000\r\n" + bytes(1 << 20))
    client.read()
    held_bytes, _ = tracemalloc.get_traced_memory()
    client.connection.on_lost()
    left_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert held_bytes - left_bytes > 2_000_000
