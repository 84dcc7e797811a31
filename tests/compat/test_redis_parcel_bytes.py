"""Golden bytes of what nodes exchange for Redis commands, and of the replies that sessions store."""

from pathlib import Path

import pytest

from kvstore.ports.redis.service import parcel
from kvstore.ports.redis.service.batch import Batch, Multi, Watch
from kvstore.store.request_identity import RequestIdentity
from kvstore.types import NodeId

GOLDEN = Path(__file__).with_name("redis_parcels.txt")
IDENTITY = RequestIdentity(b"session", 7, 0, 7, None, None, b"port")
STEPS = [[b"GET", b"a"], Multi([[b"INCR", b"n"], b"+OK\r\n"], [Watch(b"n", 5)])]
BATCH = Batch(16, 3, STEPS, {b"channel": 2}, False, b"home")
REQUESTS = {
    "parcel": parcel.Parcel(NodeId("n2"), IDENTITY, [BATCH], 60, -0.5, True, 5.0, False, True),
    "cancel": parcel.Cancel(IDENTITY, True),
}
ANSWERS = {
    "ran": parcel.Ran([[b"+OK\r\n", b":1\r\n"], *map(parcel.NotRun, range(4))]),
    "ran-quota": parcel.Ran([parcel.NotRun.QUOTA]),
    "waiting": parcel.Waiting([b"BRPOP", b"q", b"0"]),
}


def current() -> dict[str, str]:
    return {name: parcel.pack(sample).hex() for name, sample in (REQUESTS | ANSWERS).items()}


@pytest.mark.parametrize("name", REQUESTS | ANSWERS)
def test_it_is_written_as_the_golden_bytes_and_read_from_them(name: str) -> None:
    golden = dict(line.split() for line in GOLDEN.read_text().splitlines())[name]
    unpack = parcel.unpack_request if name in REQUESTS else parcel.unpack_answer
    assert (current()[name], unpack(bytes.fromhex(golden))) == (golden, (REQUESTS | ANSWERS)[name])
