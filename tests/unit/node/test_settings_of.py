"""The settings that each part of a node derives from the configuration."""

from kvstore.base.config import Config, parse_config
from kvstore.node.settings_of import host_settings, raft_settings
from tests.unit.base.config.sample import TEXT


def with_timeouts(timeouts: str) -> Config:
    return parse_config(f"{TEXT}timeouts: {{{timeouts}}}")


def test_a_lease_is_as_long_as_configured() -> None:
    assert host_settings(with_timeouts("lease_ms: 650")).lease_s == 0.65
    assert host_settings(with_timeouts("lease_ms: 650")).renewal_s == 0.65


def test_a_lease_without_a_set_length_bridges_one_heartbeat() -> None:
    settings = host_settings(with_timeouts("heartbeat_ms: 200"))
    assert (settings.renewal_s, settings.lease_s) == (0.2, 0.7)


def test_a_lease_ends_before_a_promise_that_is_counted_in_coarse_ticks() -> None:
    """A voter's first tick may come at once, so three ticks may last only two intervals."""
    coarse = "tick_ms: 300, heartbeat_ms: 300, election_ms_min: 900, election_ms_max: 1800, lease_ms: 700"
    assert host_settings(with_timeouts(coarse)).lease_s < 0.6


def test_a_voter_with_coarse_ticks_outwaits_the_lease_of_a_leader_with_fine_ones() -> None:
    """The tick interval is changed node by node, and nodes do not exchange it."""
    fine = "election_ms_min: 900, election_ms_max: 1800, lease_ms: 700"
    coarse = f"tick_ms: 300, heartbeat_ms: 300, {fine}"
    promise = raft_settings(with_timeouts(coarse))
    assert (promise.election_ticks_min - 2) * 0.3 > host_settings(with_timeouts(fine)).lease_s


def test_fine_ticks_need_no_longer_timeout_than_configured() -> None:
    settings = raft_settings(with_timeouts("election_ms_min: 1000, election_ms_max: 2000"))
    assert (settings.election_ticks_min, settings.election_ticks_max) == (20, 40)
