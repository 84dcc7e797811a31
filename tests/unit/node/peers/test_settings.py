"""Members whose settings differ: which are reported, and which count towards a leader lease."""

import pytest

from kvstore.base.config import Config, agreed_facts, as_text, config_hash, parse_config
from kvstore.node.peers.settings import PeerSettings
from kvstore.types import NodeId
from tests.unit.base.config.sample import TEXT

N1, N2, N3 = NodeId("n1"), NodeId("n2"), NodeId("n3")


def config(timeouts: str = "", rest: str = "") -> Config:
    return parse_config(f"{TEXT}timeouts: {{{timeouts}}}\n{rest}")


def heard(theirs: Config) -> PeerSettings:
    """The view that a node with default settings has of n2, which runs with `theirs`."""
    settings = PeerSettings(config(), N1)
    settings.hear_hash(N2, config_hash(theirs))
    settings.hear_facts(N2, as_text(agreed_facts(theirs)))
    return settings


def test_nobody_is_trusted_before_it_was_heard() -> None:
    settings = PeerSettings(config(), N1)
    assert settings.vouched == {N1}
    settings.hear_hash(N2, config_hash(config()))
    assert settings.vouched == {N1, N2}
    assert settings.describe() == ""


@pytest.mark.parametrize(
    ("election_ms", "is_doubted"), [(300, True), (775, True), (800, False), (1000, False), (1500, False)]
)
def test_a_node_counts_towards_a_lease_that_ends_before_its_timeout(
    election_ms: int, is_doubted: bool
) -> None:
    theirs = config(f"election_ms_min: {election_ms}, lease_ms: 200, tick_ms: 25")
    assert (N2 not in heard(theirs).vouched) is is_doubted


def test_a_setting_that_differs_is_named_with_both_values() -> None:
    settings = heard(config("election_ms_min: 1500", "history: {revisions: 5}"))
    assert settings.describe() == (
        "n2: timeouts.election_ms_min is 1500 there and 1000 here, "
        "history.revisions is 5 there and 100000 here"
    )


def test_what_need_not_agree_any_more_is_not_named() -> None:
    assert heard(parse_config(TEXT.replace("zone: b", "zone: c"))).describe() == ""


def test_a_node_started_anew_with_other_settings_is_compared_anew() -> None:
    hasty = config("election_ms_min: 300, lease_ms: 200")
    settings = heard(config())
    settings.hear_hash(N2, config_hash(hasty))
    assert N2 not in settings.vouched
    settings = heard(hasty)
    settings.hear_hash(N2, config_hash(config()))
    assert (settings.vouched, settings.describe()) == ({N1, N2}, "")


def test_a_second_link_of_the_same_process_changes_nothing() -> None:
    theirs = config("", "history: {revisions: 5}")
    settings = heard(theirs)
    settings.hear_hash(N2, config_hash(theirs))
    assert settings.vouched == {N1, N2}


def test_a_removed_node_is_neither_trusted_nor_reported() -> None:
    settings = heard(config("", "history: {revisions: 5}"))
    settings.forget(N2)
    assert (settings.vouched, settings.describe()) == ({N1}, "")
