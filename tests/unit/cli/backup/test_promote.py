"""`kvctl cluster promote` notices a source that still runs."""

from itertools import chain, repeat

import pytest

from kvstore.cli.cluster import promote


@pytest.mark.parametrize(("cuts_ms", "wait_s", "warns"), [((5, 4, 6), 600, True), ((5, 4), 0.2, False)])
def test_only_a_newer_cut_causes_the_warning(monkeypatch, cuts_ms, wait_s, warns):
    monkeypatch.setattr(promote, "NEXT_CUT_S", wait_s)
    answers = ({"standby": {"cut_ms": each, "lag_s": 0.5}} for each in chain(cuts_ms, repeat(5)))
    assert promote._gets_cuts(lambda *_: next(answers)) == warns
