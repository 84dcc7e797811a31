"""Lines of an export after other programs have rewritten them."""

import pytest

from kvstore.cli.keys.item_lines import fields_in, from_fields
from kvstore.errors import InvalidArgument


def test_whole_numbers_may_be_written_with_a_point() -> None:
    """pandas writes integers as floats in every column that has an empty cell."""
    line = from_fields(fields_in(b'{"key": "a", "value": "1", "ttl_ms": 3600000.0, "lease_ttl_ms": 5000.0}'))
    assert line.put.fields == from_fields({"key": "a", "value": "1", "ttl_ms": 3600000}).put.fields
    assert repr(line.lease_ttl_ms) == "5000"


@pytest.mark.parametrize("scope", ["namespace", "partition"])
def test_only_the_default_namespace_and_partition_of_consul_are_read(scope: str) -> None:
    """Keys of the same name in two others would overwrite each other."""
    item = {"key": "a", "flags": 0, "value": "MQ=="}
    assert from_fields(item | {scope: "default"}).put.fields == from_fields(item).put.fields
    with pytest.raises(InvalidArgument, match="must be `default`"):
        from_fields(item | {"namespace": "default", "partition": "default"} | {scope: "shop"})
