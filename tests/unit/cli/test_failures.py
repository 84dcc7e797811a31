import re

import pytest

from kvstore.cli.failures import of_error
from kvstore.errors import NotReady, OutcomeUnknown
from tests.support.local_cluster import PROJECT


@pytest.mark.parametrize("detail", ["the write may have happened: no answer came", "shard 1 did not commit"])
def test_an_unknown_outcome_is_never_reported_as_no_change(detail: str) -> None:
    message = of_error(OutcomeUnknown(detail), is_write=True).message
    assert message.count("may have happened") == 1
    assert "nothing was changed" not in message


@pytest.mark.parametrize(("reason", "site"), [("standby", "source"), ("switched-away", "has replaced")])
def test_a_refusal_for_old_data_points_to_the_other_site(reason: str, site: str) -> None:
    assert site in (of_error(NotReady("its data is old", reason=reason)).next_step or "")


def test_the_manual_has_each_heading_that_a_message_names() -> None:
    pages, code = (
        "\n".join(each.read_text() for each in PROJECT.glob(files))
        for files in ("docs/**/*.md", "kvstore/**/*.py")
    )
    named = set(re.findall(r"'([^'\n]+)' in the manual", code))
    assert named
    assert named <= set(re.findall(r"^#+ (.+)$", pages, re.MULTILINE))
