"""What the clients of release 0.2 make of the stored form is in `tests/integration/test_old_flags.py`."""

import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.experiments import stored

FLAG = {"enabled": True, "traffic": "20%", "force": {"on": ["ann"]}, "hash": "fnv1a"}


def test_a_document_of_level_1_is_stored_as_it_is():
    document = {"variants": {"a": 1}, "traffic": "100%", "target": {"b": {"eq": 1}}, "hash": "fnv1a"}
    assert stored.normalize(document) == document
    assert stored.levels_needed(document) == {}


def test_the_stored_form_holds_the_document_and_can_be_imported():
    form = stored.normalize(FLAG)
    assert stored.as_written(form) == FLAG
    assert stored.normalize(form) == form


@pytest.mark.parametrize(
    "document", [stored.normalize(FLAG) | {"traffic": "0%"}, {"variants": {stored.CARRIER: 1}}]
)
def test_an_edit_of_the_stored_form_is_refused_because_it_would_have_no_effect(document):
    with pytest.raises(InvalidArgument, match="this name is reserved"):
        stored.normalize(document)
