"""Golden bytes of what nodes exchange for Redis commands, and of the replies that sessions store."""

from pathlib import Path

import pytest

from kvstore.ports.redis.service import wire
from kvstore.ports.redis.service.wire import Multi, Pipeline, Watch
from kvstore.store.request_identity import RequestIdentity
from kvstore.types import NodeId

GOLDEN = Path(__file__).with_name("redis_parcels.txt")
IDENTITY = RequestIdentity(b"session", 7, 0, 7, None, None, b"port")
COMMANDS = [[b"GET", b"a"], Multi([[b"INCR", b"n"], b"+OK\r\n"], [Watch(b"n", 5)])]
PIPELINE = Pipeline(16, 3, COMMANDS, {b"channel": 2}, False, b"home")
SCRIPTED = Multi([[b"EVALSHA", b"ab", b"0"]], scripts={b"ab": b"return 1"})
REQUESTS = {
    "parcel": wire.Request(NodeId("n2"), IDENTITY, [PIPELINE], 60, -0.5, True, 5.0, False, True),
    "parcel-scripts": wire.Request(NodeId("n2"), None, [Pipeline(1, 2, [SCRIPTED])], 60, 0.0),
    "cancel": wire.Cancel(IDENTITY, True),
}
ANSWERS = {
    "ran": wire.Ran([[b"+OK\r\n", b":1\r\n"], *map(wire.NotRun, range(4))]),
    "ran-quota": wire.Ran([wire.NotRun.QUOTA]),
    "in-pieces": wire.InPieces(3),
    "waiting": wire.Waiting([b"BRPOP", b"q", b"0"]),
}


def current() -> dict[str, str]:
    return {name: wire.pack(sample).hex() for name, sample in (REQUESTS | ANSWERS).items()}


@pytest.mark.parametrize("name", REQUESTS | ANSWERS)
def test_it_is_written_as_the_golden_bytes_and_read_from_them(name: str) -> None:
    golden = dict(line.split() for line in GOLDEN.read_text().splitlines())[name]
    unpack = wire.unpack_request if name in REQUESTS else wire.unpack_answer
    assert (current()[name], unpack(bytes.fromhex(golden))) == (golden, (REQUESTS | ANSWERS)[name])
