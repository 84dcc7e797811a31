"""Golden bytes of the file `scrubs`."""

from kvstore.node.scrub.findings import Finding, packed


def test_findings_are_written_as_the_golden_bytes() -> None:
    content = packed({"3-1-aa": Finding(1.5e9, True, "bad", False)})
    assert content.hex() == "4b5653433bc0dcc781a6332d312d616194cb41d65a0bc0000000c3a3626164c2"
