"""Golden bytes of every peer message and of the identity file.

If a golden line changes, two releases no longer understand each other: raise `PROTOCOL`, or append fields
instead. KV_REWRITE_GOLDEN=1 rewrites the file, except the lines that lack
optional fields. Those lines are only decoded; `test_grown_bytes.py` has their current encoding.
"""

from pathlib import Path

import pytest

from kvstore.node.boot.identity import decode_identity, encode_identity
from kvstore.wire.peer import decode, encode
from tests.compat.peer_samples import GROWN, IDENTITY, SAMPLES

GOLDEN = Path(__file__).with_name("peer_frames.txt")
SHORTER = {type(sample).__name__ for sample in GROWN} | {"Identity"}


def current() -> dict[str, str]:
    frames = {type(sample).__name__: encode([sample]).hex() for sample in SAMPLES}
    frames["Identity"] = encode_identity(IDENTITY).hex()
    return frames | {name: golden()[name] for name in SHORTER}


def golden() -> dict[str, str]:
    return dict(line.split() for line in GOLDEN.read_text().splitlines())


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: type(sample).__name__)
def test_a_message_is_written_as_the_golden_bytes_and_read_from_them(sample: object) -> None:
    name = type(sample).__name__
    assert golden()[name] == current()[name]
    assert decode(bytes.fromhex(golden()[name])) == [sample]


def test_the_identity_file_of_format_1_is_read() -> None:
    assert decode_identity(bytes.fromhex(golden()["Identity"]), "identity") == IDENTITY


def test_no_golden_line_was_dropped() -> None:
    assert set(golden()) == set(current())
