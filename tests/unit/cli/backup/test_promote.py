"""`kvctl cluster promote` notices a source that still runs."""

from itertools import chain, repeat

import pytest

from kvstore.cli.cluster import promote


def gets_cuts(cuts_ms, lag_s=0.5):
    answers = ({"standby": {"cut_ms": each, "lag_s": lag_s}} for each in chain(cuts_ms, repeat(cuts_ms[-1])))
    return promote._gets_cuts(lambda *_: next(answers))


@pytest.mark.parametrize("lag_s", [0.5, 3600])
def test_newer_cuts_show_a_running_source_however_far_the_mirror_is_behind(monkeypatch, lag_s):
    monkeypatch.setattr(promote, "NEXT_CUT_S", 600)
    monkeypatch.setattr(promote, "SECOND_CUT_S", 600)
    assert gets_cuts((5, 4, 6, 6, 7), lag_s)


@pytest.mark.parametrize("cuts_ms", [(None,), (5, 4), (5, 6), (5, 6, 5, 6)])
def test_an_older_cut_or_a_last_one_that_was_under_way_shows_none(monkeypatch, cuts_ms):
    monkeypatch.setattr(promote, "NEXT_CUT_S", 0.1)
    monkeypatch.setattr(promote, "SECOND_CUT_S", 0.2)
    assert not gets_cuts(cuts_ms)
