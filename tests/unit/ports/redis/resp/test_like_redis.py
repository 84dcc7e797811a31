"""The commands of the connection give the replies of a real redis-server."""

import pytest

from tests.support.real_redis import real_redis
from tests.support.redis_calls import packed, plain
from tests.support.shares import few

CONVERSATIONS = [
    "PING; PING a; PING a b; ECHO a; ECHO; NOPE a b; CLIENT; CLIENT NOPE; CONFIG GET; AUTH a b c",
    "SELECT 1; SELECT -1; SELECT 17; SELECT x; SELECT 9999999999; SELECT 1 2",
    "HELLO 4; HELLO x; HELLO 3 NOPE; HELLO 3 AUTH a; HELLO 3 SETNAME; HELLO 3 SETNAME \x7f; GET a",
    "CLIENT GETNAME; CLIENT SETNAME a; CLIENT GETNAME; CLIENT SETNAME \x7f; CLIENT GETNAME x",
    "CLIENT LIST x; CLIENT LIST TYPE x; CLIENT LIST ID x; CLIENT LIST ID 0; CLIENT LIST TYPE master",
    "CONFIG GET databases; CONFIG GET nope; CONFIG GET MAXMEMORY-POL*; INFO nope; INFO cluster",
    "CLIENT KILL 1.2.3.4:5; CLIENT KILL ID 0; CLIENT KILL ID x; CLIENT KILL ID 999999; CLIENT KILL TYPE x; "
    "CLIENT KILL TYPE master; CLIENT KILL SKIPME x; CLIENT KILL a b; CLIENT KILL ADDR a ID; CLIENT KILL",
    "SLOWLOG GET 0; SLOWLOG GET -2; SLOWLOG GET x; SLOWLOG GET 1 2; SLOWLOG RESET; SLOWLOG LEN x; SLOWLOG; "
    "LATENCY LATEST; LATENCY HISTORY a; LATENCY RESET; LATENCY HISTOGRAM nope; OBJECT NOPE; MEMORY",
    "CONFIG SET; CONFIG SET a b c; CONFIG SET notify-keyspace-events ?; "
    "CONFIG SET notify-keyspace-events E notify-keyspace-events K",
    "CONFIG SET notify-keyspace-events EKntxzhsl$$g; CONFIG GET notify*",
    "CONFIG SET notify-keyspace-events EgA; CONFIG GET notify*",
    "COMMAND INFO nope; COMMAND DOCS nope; COMMAND COUNT x; COMMAND NOPE",
    "EXEC; DISCARD; MULTI; MULTI; SET a 1; WATCH a; EXEC; GET a",
    "MULTI; SET a 1; NOPE; EXEC; GET a; MULTI; GET; DISCARD; MULTI; EXEC",
    "MULTI; SET a 1; EXEC x; GET a; EXEC x; MULTI; WATCH; EXEC; WATCH; MULTI; EXEC",
    "MULTI; SET a x; INCR a; PING; ECHO b; UNWATCH; CLIENT GETNAME; BLPOP l 0; EXEC; MULTI; RESET; EXEC",
    "UNSUBSCRIBE; PUNSUBSCRIBE; UNSUBSCRIBE a; SUBSCRIBE a; SUBSCRIBE a; PSUBSCRIBE a*; PING; PING a; GET a; "
    "CLIENT GETNAME; NOPE; UNSUBSCRIBE; UNSUBSCRIBE; PUNSUBSCRIBE b; PUNSUBSCRIBE; GET a",
    "SUBSCRIBE ab; PSUBSCRIBE *; PUBSUB CHANNELS; PUBSUB CHANNELS b*; PUBSUB CHANNELS a b; "
    "PUBSUB NUMSUB ab c; PUBSUB NUMSUB; PUBSUB NUMPAT; RESET; PUBSUB NUMPAT",
    "SUNSUBSCRIBE; SUBSCRIBE a; SSUBSCRIBE a; SSUBSCRIBE b; PSUBSCRIBE c; PING; GET a; UNSUBSCRIBE; "
    "PUBSUB SHARDCHANNELS a*; PUBSUB SHARDCHANNELS a b; PUBSUB SHARDNUMSUB a c; PUBSUB NUMSUB a; "
    "SPUBLISH c m; PUNSUBSCRIBE; GET a; SUNSUBSCRIBE b; SUNSUBSCRIBE; GET a",
    "MULTI; INCR a; SELECT 0; SELECT x; SELECT 17; INCR a; EXEC; SELECT 1; MULTI; SELECT 1; EXEC",
    "SET a 1; FLUSHALL x; FLUSHALL ASYNC; GET a",
]


@pytest.fixture(scope="module")
def real():
    with real_redis() as peer:
        yield peer


@pytest.mark.parametrize("protocol", few([b"2", b"3"], 1))
@pytest.mark.parametrize("conversation", CONVERSATIONS, ids=lambda text: text[:20])
def test_same_replies(real, client, conversation, protocol):
    real.exchange([[b"RESET"], [b"FLUSHALL"]])
    (hello,) = real.exchange([[b"HELLO", protocol]])
    assert client("HELLO", protocol)[::2] == plain(hello)[::2]
    for command in conversation.encode().split(b"; "):
        client.connection.receive(packed(command.split()))
        kind = client.received[:1].decode()
        (expected,) = real.exchange([command.split()])
        assert (kind, client.read()) == (expected[0], [plain(expected)]), command
