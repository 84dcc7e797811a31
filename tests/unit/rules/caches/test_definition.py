import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.caches.definition import document_of, parse_definition


def test_a_whole_capacity_may_be_written_with_a_point():
    assert document_of(parse_definition({"capacity": 1048576.0}))["capacity"] == "1MiB"
    with pytest.raises(InvalidArgument, match="capacity must be bytes"):
        parse_definition({"capacity": 1048576.5})
