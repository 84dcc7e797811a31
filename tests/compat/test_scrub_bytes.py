"""Golden bytes of the file `scrubs`."""

import msgspec

from kvstore.node.boot.sealed import unseal
from kvstore.node.scrub.findings import MAGIC, Finding, packed
from kvstore.phrases import WRONG
from kvstore.wire.peer import decode


def test_findings_are_written_as_the_golden_bytes() -> None:
    content = packed({"3-1-aa": Finding(1.5e9, True, "bad", False, 1.5e9, 1.5e9, True, True)})
    assert (
        content.hex() == "4b565343f7128e3a81a6332d312d616198cb41d65a0bc0000000c3a3626164c2"
        "cb41d65a0bc0000000cb41d65a0bc0000000c3c3"
    )


def test_the_file_of_release_0_7_is_read() -> None:
    content = "4b5653439f008d8181a6332d312d616196cb41d65a0bc0000000c3a3626164c2" + 2 * "cb41d65a0bc0000000"
    found = msgspec.msgpack.decode(unseal(MAGIC, bytes.fromhex(content)), type=dict[str, Finding])
    assert found == {"3-1-aa": Finding(1.5e9, True, "bad", False, 1.5e9, 1.5e9)}


def test_the_file_and_the_messages_of_release_0_6_are_read() -> None:
    body = unseal(MAGIC, bytes.fromhex("4b5653433bc0dcc781a6332d312d616194cb41d65a0bc0000000c3a3626164c2"))
    assert msgspec.msgpack.decode(body, type=dict[str, Finding]) == {"3-1-aa": Finding(1.5e9, True, "bad")}
    [request] = decode(bytes.fromhex("6741ec429199780307a46e312f3163c3cd012cc3c3"))
    assert (request.is_wrong, request.is_background, request.is_unanimous) == (True, False, False)


def test_the_damage_that_marks_a_wrong_replica_keeps_its_words() -> None:
    assert WRONG == "its records are not those of a majority"
