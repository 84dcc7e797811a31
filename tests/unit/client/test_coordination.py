"""Leases, locks and elections: the plans that acquire and renew them, and how long they are safely held."""

import json
from collections.abc import Callable, Generator
from typing import Any

import pytest

from kvstore.client import LeaseNotFound, Locked, LockLost, Unavailable
from kvstore.client.coordination import (
    RELEASE_S_MAX,
    Acquisition,
    Claimed,
    ClaimOptions,
    ClaimQueue,
    HeldClaim,
    keep_lease,
    revoke,
)
from kvstore.client.transport.exchange import QUIET, Event, Failure, Fault, Reply, Request, Send, Sleep
from kvstore.client.transport.plan import WAIT_ANSWER_S
from kvstore.errors import InvalidArgument, OutcomeUnknown, ReadOnly
from tests.support.client_script import Script, known_core, plain_core


class Stage:
    """Drives a plan by hand against a clock that the test moves."""

    def __init__(self, make: Callable[[Stage], Generator[Any, Event, Any]]) -> None:
        self.now = 0.0
        self.result: Any = None
        self.is_over = False
        self.effect: Any = None
        self._plan = make(self)
        self._step(None)

    def clock(self) -> float:
        return self.now

    @property
    def request(self) -> Request:
        assert isinstance(self.effect, Send), f"expected a request, not {self.effect}"
        return self.effect.request

    @property
    def body(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.request.body)
        return found

    def reply(self, status: int, content: Any, after_s: float = 0.01, **headers: str) -> None:
        kind = "application/problem+json" if status >= 400 else "application/json"
        body = json.dumps(content).encode()
        self._answer(after_s, reply=Reply(status, {"content-type": kind, **headers}, body))

    def problem(self, status: int, code: str, after_s: float = 0.01) -> None:
        self.reply(status, {"code": code, "status": status, "detail": code}, after_s)

    def time_out(self) -> None:
        self._answer(self.effect.timeout_s, failure=Failure(Fault.TIMED_OUT, "scripted"))

    def fail(self) -> None:
        self._answer(0.01, failure=Failure(Fault.NOT_SENT, "scripted"))

    def wake(self, late_s: float = 0.0) -> float:
        assert isinstance(self.effect, Sleep), f"expected a pause, not {self.effect}"
        seconds = self.effect.seconds
        self._answer(seconds + late_s)
        return seconds

    def _answer(self, after_s: float, **happened: Any) -> None:
        self.now += after_s
        self._step(Event(self.now, 0.5, **happened))

    def _step(self, event: Event | None) -> None:
        self.effect = None
        try:
            self.effect = next(self._plan) if event is None else self._plan.send(event)
        except StopIteration as end:
            self.result, self.is_over = end.value, True


def keeping(ttl_s: float = 9.0) -> tuple[Stage, HeldClaim]:
    made: list[HeldClaim] = []

    def make(stage: Stage) -> Generator[Any, Event, Any]:
        made.append(HeldClaim(keep_lease("L"), ttl_s, 0.0, stage.clock))
        return made[0].keep(plain_core(is_routing=False))

    return Stage(make), made[0]


def giving_back(late_s: float, *, has_token: bool) -> Stage:
    """Release a claim with a TTL of 9 s, the given time after it was made."""

    def make(stage: Stage) -> Generator[Any, Event]:
        claim = HeldClaim(keep_lease("L"), 9.0, 0.0, lambda: late_s, has_token=has_token)
        return claim.release(plain_core(is_routing=False), revoke("L"), 5.0, Event(late_s, 0.5))

    return Stage(make)


def acquiring(ttl_s: float = 9.0, wait_s: float = 5.0, timeout_s: float = 5.0) -> Stage:
    return taking(ttl_s, wait_s, timeout_s)[0]


def taking(ttl_s: float = 9.0, wait_s: float = 5.0, timeout_s: float = 5.0) -> tuple[Stage, Acquisition]:
    made: list[Acquisition] = []

    def make(stage: Stage) -> Generator[Any, Event, tuple[Claimed, HeldClaim]]:
        terms = ClaimOptions(ttl_s, wait_s, timeout_s)
        made.append(Acquisition(plain_core(is_routing=False), ClaimQueue.lock("jobs"), terms, stage.clock))
        return made[0].acquire(Event(0.0, 0.5))

    return Stage(make), made[0]


# Renewing.


def test_a_lease_whose_time_ran_out_is_not_given_back_as_its_id_may_be_anothers() -> None:
    assert giving_back(8.9, has_token=False).request.method == "DELETE"
    assert giving_back(9.1, has_token=False).is_over
    assert giving_back(9.1, has_token=True).request.method == "DELETE"


def test_a_claim_is_renewed_every_third_of_its_ttl() -> None:
    stage, claim = keeping(9.0)
    for _ in range(5):
        assert stage.wake() == pytest.approx(3.0, abs=0.2)
        assert stage.request.method == "PUT"
        assert stage.request.target == "/v1/leases/L/keepalive"
        stage.reply(200, {"lease": "L", "ttl_ms": 9000}, after_s=0.1)
        assert claim.remaining_s == pytest.approx(8.9)


def test_a_claim_holds_from_when_the_renewal_was_sent_not_from_its_answer() -> None:
    stage, claim = keeping(9.0)
    stage.wake()
    sent_at = stage.now
    stage.reply(200, {"ttl_ms": 9000}, after_s=0.9)
    assert claim.remaining_s == pytest.approx(sent_at + 9.0 - stage.now)


def test_a_renewal_that_did_not_move_the_deadline_counts_for_what_is_left() -> None:
    stage, claim = keeping(9.0)
    stage.wake()
    stage.reply(200, {"ttl_ms": 7000})
    assert claim.remaining_s == pytest.approx(7.0, abs=0.05)


def test_a_claim_whose_renewals_fail_is_lost_when_its_time_is_over() -> None:
    stage, claim = keeping(9.0)
    while not stage.is_over:
        stage.wake() if isinstance(stage.effect, Sleep) else stage.time_out()
    assert stage.now == pytest.approx(9.0, abs=0.2)
    assert claim.is_lost
    assert claim.remaining_s == 0.0
    assert isinstance(claim.why_lost, LockLost)


def test_a_claim_survives_failures_that_end_in_time() -> None:
    stage, claim = keeping(9.0)
    stage.wake()
    while stage.now < 7.0:
        stage.wake() if isinstance(stage.effect, Sleep) else stage.time_out()
    if isinstance(stage.effect, Sleep):
        stage.wake()
    stage.reply(200, {"ttl_ms": 9000})
    assert claim.remaining_s > 7.0
    assert not claim.is_lost


def test_a_renewal_that_the_own_ack_or_revoke_has_overtaken_is_no_loss() -> None:
    stage, claim = keeping(9.0)
    stage.wake()
    claim.gone()
    stage.problem(404, "lease-not-found")
    assert stage.is_over
    assert not claim.is_lost


def test_a_claim_that_the_store_does_not_know_is_lost_at_once() -> None:
    stage, claim = keeping()
    stage.wake()
    stage.problem(404, "lease-not-found")
    assert stage.is_over
    assert isinstance(claim.why_lost, LeaseNotFound)
    assert claim.remaining_s == 0.0


def test_a_process_that_was_stopped_longer_than_its_ttl_finds_the_claim_lost() -> None:
    stage, claim = keeping(9.0)
    stage.now += 30.0
    assert claim.remaining_s == 0.0, "before anything of ours has run"
    stage.wake()
    assert stage.is_over
    assert claim.is_lost


def test_a_claim_that_was_given_back_is_not_lost() -> None:
    stage, claim = keeping(9.0)
    claim.end()
    stage.wake()
    assert stage.is_over
    assert not claim.is_lost


# Acquiring.


def test_a_lock_is_asked_for_with_the_rest_of_its_wait() -> None:
    stage = acquiring(wait_s=20.0, timeout_s=5.0)
    assert stage.body == {"ttl": "9000ms", "wait": "20000ms"}
    assert stage.request.headers["KV-Timeout"] == f"{(20 + int(WAIT_ANSWER_S)) * 1000}ms"
    identity = stage.request.headers["KV-Session"], stage.request.headers["KV-Sequence"]
    stage._answer(8.0, failure=Failure(Fault.LOST, "scripted"))
    assert stage.body["wait"] == "12000ms"
    assert (stage.request.headers["KV-Session"], stage.request.headers["KV-Sequence"]) == identity
    stage.reply(200, {"token": "t", "fence": 7, "ttl_ms": 9000})
    claimed, _ = _renew_if_asked(stage)
    assert claimed == Claimed("t", 7)


def _renew_if_asked(stage: Stage) -> Any:
    while not stage.is_over:
        stage.wake() if isinstance(stage.effect, Sleep) else stage.reply(200, {"ttl_ms": 9000})
    return stage.result


def test_a_lock_that_is_granted_at_once_holds_from_when_it_was_asked_for() -> None:
    stage = acquiring()
    stage.reply(200, {"token": "t", "fence": 7, "ttl_ms": 9000}, after_s=0.2)
    _, claim = stage.result
    assert claim.remaining_s == pytest.approx(8.8)


def test_a_lock_that_was_waited_for_is_renewed_to_know_from_when_it_holds() -> None:
    stage = acquiring(ttl_s=9.0, wait_s=20.0)
    stage.reply(200, {"token": "t", "fence": 7, "ttl_ms": 9000}, after_s=15.0)
    stage.wake()
    assert stage.request.target == "/v1/locks/jobs/t/keepalive"
    stage.reply(200, {"fence": 7, "ttl_ms": 9000}, after_s=0.1)
    _, claim = stage.result
    assert claim.remaining_s == pytest.approx(8.9)


def test_a_lock_that_is_held_by_another_is_not_taken() -> None:
    stage = acquiring(wait_s=0.0)
    assert stage.body["wait"] == "0ms"
    with pytest.raises(Locked):
        stage.problem(409, "locked")


def test_a_waiter_sent_away_early_queues_again_until_the_wait_is_over() -> None:
    stage = acquiring(wait_s=20.0)
    stage.problem(409, "locked", after_s=6.0)
    assert stage.wake() < 1.0
    assert 13_000 < int(stage.body["wait"].removesuffix("ms")) < 14_000
    with pytest.raises(Locked):
        stage.problem(409, "locked", after_s=13.9)


def test_a_claim_nobody_answered_may_be_held() -> None:
    stage = acquiring(wait_s=0.0, timeout_s=2.0)
    with pytest.raises(OutcomeUnknown):
        _go_on(stage, stage.time_out)


def test_locked_is_a_verdict_even_after_an_attempt_of_unknown_fate() -> None:
    stage = acquiring(wait_s=0.0)
    stage.time_out()
    with pytest.raises(Locked):
        stage.problem(409, "locked")


def giving_up(way: Acquisition) -> Stage:
    return Stage(lambda _: way.give_up(Event(0.0, 0.5)))


def test_a_claim_that_nobody_came_to_hold_is_given_back() -> None:
    stage, way = taking(ttl_s=9.0, wait_s=20.0)
    stage.reply(200, {"token": "t", "fence": 7, "ttl_ms": 9000}, after_s=15.0)
    with pytest.raises(Unavailable):
        _go_on(stage, stage.fail)
    assert way.is_open, "it may be held, though the renewal has failed"
    back = giving_up(way)
    assert (back.request.method, back.request.target) == ("DELETE", "/v1/locks/jobs/t")
    back.reply(200, {"released": True})
    assert back.is_over


def test_a_claim_that_was_cancelled_is_asked_for_once_more_to_be_given_back() -> None:
    stage, way = taking(wait_s=20.0)
    asked = stage.request.headers
    stage._plan.close()
    assert way.is_open
    back = giving_up(way)
    assert back.body == {"ttl": "9000ms", "wait": "0ms"}
    for name in ("KV-Session", "KV-Sequence"):
        assert back.request.headers[name] == asked[name], "the same claim, whatever has become of it"
    assert back.effect.timeout_s <= RELEASE_S_MAX
    back.reply(200, {"token": "t", "fence": 7, "ttl_ms": 9000})
    back.wake()
    assert (back.request.method, back.request.target) == ("DELETE", "/v1/locks/jobs/t")
    back.problem(404, "lock-lost")
    assert back.is_over


def test_a_claim_of_unknown_fate_is_given_back_too_and_one_that_was_not_granted_is_not() -> None:
    stage, way = taking(wait_s=0.0, timeout_s=2.0)
    with pytest.raises(OutcomeUnknown):
        _go_on(stage, stage.time_out)
    assert way.is_open
    with pytest.raises(Locked):
        giving_up(way).problem(409, "locked")
    stage, way = taking(wait_s=0.0)
    with pytest.raises(Locked):
        stage.problem(409, "locked")
    assert not way.is_open
    stage, way = taking()
    stage.reply(200, {"token": "t", "fence": 7, "ttl_ms": 9000}, after_s=0.2)
    assert way.is_open, "nobody holds it yet"
    way.hand_over()
    assert not way.is_open, "its holder gives it back"


def test_a_claim_that_its_node_has_withdrawn_is_made_once_more_after_its_wait() -> None:
    stage, _ = taking(wait_s=0.0)
    first = stage.request.headers["KV-Sequence"]
    stage.problem(404, "lock-lost")
    stage.wake()
    assert stage.request.headers["KV-Sequence"] != first
    with pytest.raises(LockLost):
        stage.problem(404, "lock-lost")


def test_giving_back_twice_is_no_error() -> None:
    script = Script(known_core(), ClaimQueue.lock("a/b").release("t"))
    assert script.send.request.target == "/v1/locks/a%2Fb/t"
    script.problem(404, "lock-lost")
    assert script.result is False
    script = Script(known_core(), revoke("L"))
    script.reply(200, {"lease": "L"})
    assert script.result is True


def test_names_and_ttls_are_checked_before_anything_is_sent() -> None:
    for wrong in (lambda: ClaimQueue.lock(""), lambda: ClaimOptions.of(0.0, 1.0, 5.0, default_wait_s=5.0)):
        with pytest.raises(InvalidArgument):
            wrong()
    assert ClaimQueue.lock("..").path == "/v1/locks/%2E%2E"


def test_a_leadership_names_its_holder() -> None:
    queue = ClaimQueue.election("svc", b"\xff")
    script = Script(known_core(), queue.leader())
    script.reply(200, {"value_b64": "/w==", "fence": 3})
    assert (script.result.value, script.result.fence) == (b"\xff", 3)
    script = Script(known_core(), queue.leader())
    script.problem(404, "key-not-found")
    assert script.result is None
    assert json.loads(queue.claim(5.0, 1.0).body)["value_b64"] == "/w=="


def test_nobody_reachable_is_not_a_lock() -> None:
    stage = acquiring(wait_s=0.0, timeout_s=1.0)
    with pytest.raises(Unavailable):
        _go_on(stage, stage.fail)


def _go_on(stage: Stage, answer: Callable[[], None]) -> None:
    while True:
        stage.wake() if isinstance(stage.effect, Sleep) else answer()


def test_a_long_wait_does_not_knock_for_as_long_at_closed_doors() -> None:
    stage = acquiring(wait_s=100.0, timeout_s=3.0)
    with pytest.raises(Unavailable):
        _go_on(stage, stage.fail)
    assert stage.now < 5.0


def test_a_long_wait_survives_nodes_that_die_in_the_middle_of_it() -> None:
    stage = acquiring(wait_s=100.0, timeout_s=3.0)
    for _ in range(4):
        stage._answer(10.0, failure=Failure(Fault.LOST, "scripted"))
        stage.fail()
        while isinstance(stage.effect, Sleep):
            stage.wake()
    stage.reply(200, {"token": "t", "fence": 7, "ttl_ms": 9000})
    claimed, _ = _renew_if_asked(stage)
    assert claimed == Claimed("t", 7)


# Polling, and giving up.


def test_a_waiter_polls_under_one_identity_for_as_long_as_it_waits():
    stage = acquiring(wait_s=float("inf"))
    sequence = stage.request.headers["KV-Sequence"]
    for number in range(200):
        headers = stage.request.headers
        assert (headers["KV-Sequence"], headers["KV-Poll"]) == (sequence, str(number))
        stage.reply(202, {"poll": number + 1, "poll_ms": 3000}, after_s=3)
    stage.fail()
    assert stage.request.headers["KV-Poll"] == "0"


@pytest.mark.parametrize("poll_count", [0, 200])
def test_an_endless_wait_ends_after_five_minutes_of_an_outage(poll_count):
    stage = acquiring(wait_s=float("inf"))
    for number in range(poll_count):
        stage.reply(202, {"poll": number + 1, "poll_ms": 3000}, after_s=3)
    began_at = stage.now

    def refuse() -> None:
        while stage.now < began_at + 310:
            stage.wake() if isinstance(stage.effect, Sleep) else stage.problem(503, "unavailable", after_s=1)

    with pytest.raises(Unavailable):
        refuse()
    assert stage.now > began_at + 305


def test_probes_prolong_a_wait_at_nodes_that_answer_no_polls():
    stage = acquiring(wait_s=float("inf"))
    while stage.now < 700:
        if stage.request.method == "GET":
            stage.reply(200, {"waiting": 1})
        else:
            assert stage.request.headers["KV-Sequence"] == "1"
            assert int(stage.body["wait"].removesuffix("ms")) > 290_000
            stage._answer(stage.effect.pending.quiet_s, failure=QUIET)


def test_a_waiter_outlasts_a_switchover_but_not_a_store_that_stays_closed():
    stage = acquiring(wait_s=600)
    stage.reply(202, {"poll": 1, "poll_ms": 3000})
    while stage.now < 28:
        stage.problem(409, "read-only")
        stage.wake()
    with pytest.raises(ReadOnly):
        stage.problem(409, "read-only", after_s=3)


def test_a_lost_claim_is_given_up_however_long_the_store_is_away():
    def make(stage):
        claim = HeldClaim(keep_lease("L"), 9.0, -10.0, stage.clock)
        return claim.give_up(plain_core(is_routing=False), revoke("L", "g"), Event(0.0, 0.5))

    stage = Stage(make)
    while stage.now < 100 or isinstance(stage.effect, Sleep):
        stage.wake() if isinstance(stage.effect, Sleep) else stage.time_out()
    assert stage.request.target == "/v1/leases/L?generation=g"
    stage.reply(200, {})
    assert stage.is_over


def test_a_claim_whose_holder_was_only_paused_is_left_to_expire():
    stage, claim = keeping(9.0)
    stage.wake(late_s=10)
    assert (claim.is_lost, claim.has_lapsed) == (True, False)


def test_a_waiter_that_had_queued_leaves_the_queue_after_an_outage():
    stage, acquisition = taking(wait_s=600)
    stage.reply(202, {"poll": 1, "poll_ms": 3000, "token": "T"})
    stage = Stage(lambda _: acquisition.give_up(Event(0.0, 0.5)))
    while stage.now < 100 or isinstance(stage.effect, Sleep):
        stage.wake() if isinstance(stage.effect, Sleep) else stage.time_out()
    assert (stage.request.method, stage.request.target) == ("DELETE", "/v1/locks/jobs/T")


def test_a_claim_that_lapses_remembers_that_the_store_was_closed():
    stage, claim = keeping(9.0)
    stage.wake()
    stage.problem(409, "read-only")
    while not stage.is_over:
        stage.wake() if isinstance(stage.effect, Sleep) else stage.time_out()
    assert isinstance(claim.failure, ReadOnly)


def test_a_renewal_gives_a_slow_disk_all_its_remaining_time_at_another_node():
    stage, _ = keeping(9.0)
    stage.wake()
    first = stage.effect.address
    stage.problem(504, "outcome-unknown", after_s=0.9)
    assert stage.effect.address != first
    assert stage.now + stage.effect.timeout_s == pytest.approx(6.0)


@pytest.mark.parametrize("outage_s", [10.0, 100.0])
def test_a_turn_that_comes_as_an_outage_begins_is_kept_for_the_timeout(outage_s: float) -> None:
    stage = acquiring(ttl_s=3.0, wait_s=600.0, timeout_s=20.0)
    stage.reply(200, {"token": "t", "fence": 7}, after_s=0.9)

    def go_through_outage() -> None:
        while stage.now < outage_s or isinstance(stage.effect, Sleep):
            stage.wake() if isinstance(stage.effect, Sleep) else stage.time_out()

    if outage_s > 20.0:
        with pytest.raises(Unavailable):
            go_through_outage()
        assert stage.now == pytest.approx(20.9, abs=0.5)
    else:
        go_through_outage()
        stage.reply(200, {"ttl_ms": 3000})
        assert (stage.result[0].fence, stage.result[1].is_lost) == (7, False)


@pytest.mark.parametrize("ttl_s", [10.0, 30.0])
def test_a_claim_is_kept_if_each_answer_takes_nearly_a_fifth_of_its_ttl(ttl_s: float) -> None:
    stage, claim = keeping(ttl_s)
    while stage.now < 3 * ttl_s:
        if isinstance(stage.effect, Sleep):
            stage.wake()
        elif stage.effect.timeout_s < 0.19 * ttl_s:
            stage.time_out()
        else:
            stage.reply(200, {"ttl_ms": int(ttl_s * 1000)}, after_s=0.19 * ttl_s)
        assert not claim.is_lost
