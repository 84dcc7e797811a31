"""A promotion notices a source that still runs."""

from itertools import chain, repeat

import pytest

from kvstore.errors import StandbyRefused
from kvstore.service.backup.promotion_check import PromotionCheck


def seconds_until_passed(*cuts_ms):
    """Looks once a second, each time in a new request."""
    check = PromotionCheck()
    for seconds, cut_ms in enumerate(chain(cuts_ms, repeat(cuts_ms[-1]))):
        check = PromotionCheck.of_text(check.after_look(cut_ms, 1000).text())
        if check.has_passed:
            return seconds
    return None


def test_two_newer_cuts_show_a_running_source():
    with pytest.raises(StandbyRefused, match="still arrive"):
        seconds_until_passed(5, 4, 6, 6, 6, 6, 6, 7)


@pytest.mark.parametrize(("cuts_ms", "seconds"), [((5,), 3), ((5, 4), 3), ((5, 6), 11), ((5, 6, 5, 6), 11)])
def test_an_older_cut_or_a_last_one_that_was_under_way_shows_none(cuts_ms, seconds):
    assert seconds_until_passed(*cuts_ms) == seconds
