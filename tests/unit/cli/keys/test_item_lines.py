"""Lines of an export after other programs have rewritten them."""

from kvstore.cli.keys.item_lines import parse


def test_whole_numbers_may_be_written_with_a_point() -> None:
    """pandas writes integers as floats in every column that has an empty cell."""
    line = parse(b'{"key": "a", "value": "1", "ttl_ms": 3600000.0, "lease_ttl_ms": 5000.0}')
    assert line.put.fields == parse(b'{"key": "a", "value": "1", "ttl_ms": 3600000}').put.fields
    assert repr(line.lease_ttl_ms) == "5000"
