"""Golden bytes of the file `scrubs`."""

from kvstore.core.wire.scrub_messages import WRONG
from kvstore.node.scrub.findings import Finding, packed


def test_findings_are_written_as_the_golden_bytes() -> None:
    content = packed({"3-1-aa": Finding(1.5e9, True, "bad", False)})
    assert content.hex() == "4b5653433bc0dcc781a6332d312d616194cb41d65a0bc0000000c3a3626164c2"


def test_the_damage_that_marks_a_wrong_replica_keeps_its_words() -> None:
    assert WRONG == "its records are not those of a majority"
