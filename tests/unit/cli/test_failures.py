import pytest

from kvstore.cli.failures import of_error
from kvstore.errors import OutcomeUnknown


@pytest.mark.parametrize("detail", ["the write may have happened: no answer came", "shard 1 did not commit"])
def test_an_unknown_outcome_is_never_reported_as_no_change(detail: str) -> None:
    message = of_error(OutcomeUnknown(detail), is_write=True).message
    assert message.count("may have happened") == 1
    assert "nothing was changed" not in message
