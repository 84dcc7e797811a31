"""The apply delay: the age of the oldest unapplied commit."""

import pytest

from kvstore.node.replication.lag import LAG_S, PRECISION, Lag


def caught_up() -> Lag:
    lag = Lag()
    lag.hear(0, 0.0)
    return lag


def test_the_delay_is_the_age_of_the_oldest_unapplied_commit() -> None:
    lag = caught_up()
    for second in range(1, 6):
        lag.hear(10 * second, second)
        lag.on_tick(0, second)
    delays = []
    for applied in (9, 10, 49, 50):
        lag.on_tick(applied, 5.5)
        delays.append((lag.delay_s, lag.is_lagging))
    assert delays == [(4.5, True), (3.5, True), (0.5, False), (0.0, False)]


def test_a_replica_that_is_always_a_little_behind_does_not_lag() -> None:
    lag = caught_up()
    for tick in range(1, 100):
        lag.hear(tick + 3, tick / 20)
        lag.on_tick(tick, tick / 20)
        assert lag.delay_s < 0.2


def test_the_backlog_of_a_restart_counts_as_old() -> None:
    lag = Lag()
    lag.hear(100, 7.0)
    lag.on_tick(5, 7.0)
    lag.hear(101, 7.05)
    lag.on_tick(6, 7.05)
    assert lag.delay_s > LAG_S
    lag.on_tick(100, 7.1)
    assert not lag.is_lagging


def test_a_replica_that_is_stuck_remembers_few_commits_and_still_knows_their_age() -> None:
    lag = caught_up()
    for second in range(1, 20_001):
        lag.hear(second, second)
        lag.on_tick(0, second)
    assert len(lag.unapplied) < 1000
    lag.on_tick(10_000, 20_000)
    assert lag.delay_s == pytest.approx(10_000, rel=PRECISION)
