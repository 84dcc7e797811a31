"""Sends rate-limit checks to the cluster, and tells the circuit breaker whether it answered."""

from collections.abc import Mapping, Sequence

from kvstore.apps.breaker import ELECTION_S, SILENCE_S, CircuitBreaker
from kvstore.apps.limits import limit_requests
from kvstore.apps.limits.limit_requests import Outcome
from kvstore.client.batch import OnOutcome
from kvstore.client.transport.exchange import Event, Send, Sleep
from kvstore.client.transport.plan import FAIR_ATTEMPT_S, LAST_ATTEMPT_S_MIN, ClientCore, Plan, execute
from kvstore.errors import KvError, NotApplied, Unavailable


def ask(
    core: ClientCore,
    breaker: CircuitBreaker,
    checks: Sequence[bytes],
    on_outcome: OnOutcome,
    limit_s: float,
    start: Event,
) -> Plan[None]:
    """Send checks in one request, and retry while nodes respond at all, as they do during an election.
    Records in `breaker` whether a verdict came. Raises if the entire request fails."""
    is_answered = lacks_shard = is_doubted = False
    hurry_count = len(core.routes.addresses)

    def note_outcome(number: int, outcome: Outcome) -> None:
        nonlocal is_answered
        if not is_answered and _is_verdict(outcome, breaker):
            is_answered = True
            breaker.answered()
        on_outcome(number, outcome)

    def note_leaderless(shards: Mapping[int, float]) -> set[int]:
        nonlocal lacks_shard, is_doubted
        assert isinstance(effect, Send)
        for shard, lasted_s in shards.items():
            breaker.note_leaderless(shard, effect.address, lasted_s >= ELECTION_S, now)
        addresses = {effect.address, *core.routes.preferred}
        lost = {shard for shard in shards if breaker.is_lost(shard, addresses, now)}
        lacks_shard = True
        is_doubted = is_doubted or any(shards[each] >= ELECTION_S for each in shards.keys() - lost)
        return lost

    call = limit_requests.check(checks, note_outcome, SILENCE_S, note_leaderless)
    # A new limiter's shorter timeout is enforced below, because it ends with the first verdict on any check.
    timeout_s = ELECTION_S if breaker.is_starting else breaker.timeout_s(start.now)
    plan = execute(core, call, min(limit_s, timeout_s), start)
    now = replied_at = heard_at = start.now
    was_silent = is_overdue = False
    try:
        effect = next(plan)
        while True:
            if breaker.is_starting:
                if was_silent and heard_at == start.now and not isinstance(effect, Send):
                    raise Unavailable("no node can be reached")
                effect = _within(effect, breaker.timeout_s(now) - (now - start.now))
            others_heard_at = breaker.heard_at
            event = yield effect
            now = event.now
            if breaker.heard_at != others_heard_at:  # a response to another request disproves silence too
                heard_at = max(heard_at, min(now, breaker.heard_at))
            if event.reply is not None:
                replied_at = heard_at = breaker.heard_at = now
                is_overdue = False
            elif isinstance(effect, Send) and now - replied_at >= SILENCE_S:
                # One silent node is no outage if others are known to answer, so the next one is tried.
                others_answer = replied_at > start.now or (
                    breaker.is_healthy and core.routes.has_failed(effect.address)
                )
                is_overdue = was_silent or not others_answer or len(core.routes.addresses) == 1
                if is_overdue and now - heard_at >= SILENCE_S:
                    core.routes.note_failure(effect.address, now)
                    raise Unavailable(f"no node has answered for {SILENCE_S:g} s")
            if isinstance(effect, Send):
                was_silent = event.reply is None
            effect = plan.send(event)
            if is_doubted and hurry_count and isinstance(effect, Sleep):
                # A node says that a shard is lost. It may only be cut off, so ask the others without a pause.
                effect, hurry_count = Sleep(0.0), hurry_count - 1
            if was_silent and isinstance(effect, Send) and (is_overdue or len(core.routes.addresses) == 1):
                effect = _within(effect, max(FAIR_ATTEMPT_S, heard_at + SILENCE_S - now))
    except StopIteration:
        pass
    except KvError as error:
        if breaker.is_refusal(error):
            is_answered = True
            breaker.answered()
        raise
    finally:
        plan.close()
        if not is_answered:
            breaker.has_verdict = False
            if not lacks_shard:
                breaker.failed(start.now, now)


def _is_verdict(outcome: Outcome, breaker: CircuitBreaker) -> bool:
    if isinstance(outcome, NotApplied):
        return breaker.is_refusal(outcome)
    return limit_requests.leaderless_shard(outcome) is None


def _within(effect: Send | Sleep, left_s: float) -> Send | Sleep:
    """Shorten an attempt, or a pause so that an attempt can follow. Raises: Unavailable."""
    if isinstance(effect, Send) and left_s >= LAST_ATTEMPT_S_MIN:
        return effect._replace(timeout_s=min(effect.timeout_s, left_s))
    if isinstance(effect, Sleep) and left_s > FAIR_ATTEMPT_S:
        return Sleep(min(effect.seconds, left_s - FAIR_ATTEMPT_S))
    raise Unavailable(f"no verdict within {SILENCE_S:g} s")
