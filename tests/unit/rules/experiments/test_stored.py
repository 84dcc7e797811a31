"""The approximations that stores may still hold are in `tests/compat/test_experiment_bytes.py`."""

import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.experiments import stored


@pytest.mark.parametrize(
    "fields",
    [{"variants": {"a": 1}, "target": {"b": {"eq": 1}}}, {"enabled": True, "force": {"on": ["ann"]}}],
)
def test_a_document_is_stored_as_it_is(fields):
    document = fields | {"traffic": "20%", "hash": "fnv1a"}
    assert stored.normalize(document) == stored.as_written(document) == document


def test_a_variant_that_would_be_read_as_the_real_document_is_refused():
    with pytest.raises(InvalidArgument, match="this name is reserved"):
        stored.normalize({"variants": {"$kvstore.definition": 1}})
