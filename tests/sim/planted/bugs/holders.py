"""Bugs that end the holds of the living, or keep those of the dead."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.client import coordination
from kvstore.client.base.coordination import BaseRenewer
from kvstore.client.transport.exchange import Sleep
from kvstore.node.replication import outage_meter
from kvstore.node.replication.outage_meter import OutageMeter
from kvstore.service.coordination.locks import Taking
from kvstore.store import outages
from kvstore.store.locks.queue import Queue
from kvstore.store.queues.layout import Hold
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim
from tests.sim.runs.holders.scenario import TTLS_S
from tests.sim.runs.holders.waiters import REQUEST_S_MAX

LOST = "a living holder has lost"


def _aim(role: str, trouble: str, nodes: int = 3) -> Aim:
    return Aim("holders", (trouble,), (role,), nodes=nodes)


@planted(0, "outages extend no hold", aim=_aim("living", "lost_majority"), sign=LOST)
def outages_extend_nothing() -> Iterator[None]:
    with patch.object(outages, "total_ms", lambda _: 0):
        yield


@planted(0, "outages do not extend held jobs", aim=_aim("living", "lost_majority"), sign=f"job.*{LOST}")
def outages_extend_no_job() -> Iterator[None]:
    with patch.object(Hold, "ends_ms", lambda hold, _: hold.due_ms):
        yield


@planted(0, "a leader's own stall is no outage", aim=_aim("living", "frozen_leader", nodes=1), sign=LOST)
def stall_is_no_outage() -> Iterator[None]:
    with patch.multiple(outage_meter, GRACE_HEARTBEATS=1000, QUORUM_GRACE_HEARTBEATS=1000):
        yield


@planted(0, "an election is no outage", aim=_aim("dead", "one_after_another"), sign="ended early")
def election_is_no_outage() -> Iterator[None]:
    yield from _elections_count_as(0.0)


@planted(0, "each election gives a further TTL", aim=_aim("dead", "transfers"), sign="still has its hold")
def election_gives_a_ttl() -> Iterator[None]:
    yield from _elections_count_as(min(TTLS_S))


def _elections_count_as(outage_s: float) -> Iterator[None]:
    begin_term = OutageMeter.begin_term

    def begin(meter: OutageMeter, *arguments: Any) -> None:
        begin_term(meter, *arguments)
        meter._unlogged_s = outage_s

    with patch.object(OutageMeter, "begin_term", begin):
        yield


@planted(0, "a lock goes to a silent waiter", aim=_aim("hung", "transfers"), sign="not served|announced")
def silent_waiter_gets_its_turn() -> Iterator[None]:
    with patch.object(Queue, "_eligible_ms", lambda *_: 1):
        yield


@planted(0, "a lost hold is left to expire", aim=_aim("python", "lost_majority"), sign="not given up")
def lost_hold_is_not_given_up() -> Iterator[None]:
    def give_up(*_: object) -> Iterator[Sleep]:
        yield Sleep(0.0)

    with patch.object(coordination.HeldClaim, "give_up", give_up):
        yield


@planted(0, "a loss releases the hold", aim=_aim("block", "lost_majority"), sign="inside the block")
def loss_releases_the_hold() -> Iterator[None]:
    report_loss = BaseRenewer._report_loss

    def report_and_give_up(renewer: BaseRenewer[Any]) -> None:
        report_loss(renewer)
        renewer._give_up()

    with patch.object(BaseRenewer, "_report_loss", report_and_give_up):
        yield


@planted(0, "an outage extends a request's wait", aim=_aim("impatient", "long_outage"), sign="had given up")
def outage_extends_a_wait() -> Iterator[None]:
    with patch.object(
        Taking, "_is_timed", property(lambda self: False, lambda self, value: None), create=True
    ):
        yield


@planted(0, "a long wait begins anew", aim=_aim("very_patient", "slow_disks", nodes=1), sign="out of order")
def waiter_goes_to_the_back() -> Iterator[None]:
    with patch.object(coordination, "ENDLESS_S", REQUEST_S_MAX):
        yield
