"""Golden bytes of a file of changes (`docs/internals/data_on_disk.md#archives`).

If a golden line changes, existing archives would be misread: keep reading the old form.
KV_REWRITE_GOLDEN=1 rewrites the file.
"""

from contextlib import suppress
from io import BytesIO
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.backup_format.change_files import TRAILER_BYTES, Header, Reader, Span, pack, span_in, trailer
from kvstore.backup_format.changes import Cut, Keys, Leases, Position, Records, ShardPosition
from kvstore.errors import Corrupt, Unsupported

GOLDEN = Path(__file__).with_name("archive_bytes.txt")
HEADER = Header(
    1, "shop", "archive", "series-20231114T221320Z", 7, Position("c1", (ShardPosition(0, 4, 50),))
)
ITEMS = {
    "leases": Leases([[b"w", 9000, b"ann"]], [b"gone"], is_reset=True),
    "records": Records([[b"access", b"{}"]]),
    "keys": Keys(0, 60, [[b"a", b"1", "a/b", b"w", 99], [b"b", None]]),
    "cut": Cut(
        1_700_000_000_000, 1_700_000_000_020, Position("c1", (ShardPosition(0, 6, 60, (8,), 3),), b"d")
    ),
}
SPAN = Span(1_700_000_000_020, 1_700_000_000_020)


def current() -> dict[str, str]:
    items = {name: pack(index, item).hex() for index, (name, item) in enumerate(ITEMS.items(), 1)}
    return {"header": pack(0, HEADER).hex(), **items, "trailer": trailer(SPAN).hex()}


def golden(path: Path = GOLDEN) -> dict[str, bytes]:
    return {name: bytes.fromhex(text) for name, text in map(str.split, path.read_text().splitlines())}


def test_the_bytes_are_written_as_ever() -> None:
    assert current() == {name: content.hex() for name, content in golden().items()}


@pytest.mark.parametrize("name", [GOLDEN.name, "archive_bytes_0.4.txt"])
def test_the_bytes_of_every_release_are_read(name: str) -> None:
    content = b"".join(golden(GOLDEN.with_name(name)).values())
    reader = Reader(BytesIO(content), "f")
    assert (reader.header, list(reader.items())) == (HEADER, list(ITEMS.values()))
    assert span_in(content[-TRAILER_BYTES:]) == SPAN


def test_every_flipped_byte_lost_block_and_early_end_is_noticed_before_a_wrong_item() -> None:
    parts = list(golden().values())
    whole = b"".join(parts)
    flipped = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(len(whole))]
    lacking = [b"".join(parts[:at] + parts[at + 1 :]) for at in range(len(parts))]
    for content in (*flipped, *lacking, *(whole[:at] for at in range(len(whole))), whole + b"\0"):
        read = []
        with suppress(Corrupt):
            read.extend(Reader(BytesIO(content), "f").items())
            pytest.fail(f"not noticed: {content.hex()}")
        assert read == list(ITEMS.values())[: len(read)]


def test_a_later_format_is_refused_by_its_number() -> None:
    with pytest.raises(Unsupported, match="has format 2"):
        Reader(BytesIO(pack(0, replace(HEADER, format=2))), "f")
