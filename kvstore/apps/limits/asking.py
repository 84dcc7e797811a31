"""Sends rate-limit checks to the cluster, and tells the circuit breaker whether it answered."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.apps.breaker import SILENCE_S, CircuitBreaker
from kvstore.apps.limits import limit_requests
from kvstore.apps.limits.limit_requests import Outcome
from kvstore.client.batch import OnOutcome
from kvstore.client.transport.exchange import Event, Send
from kvstore.client.transport.plan import FAIR_ATTEMPT_S, ClientCore, Plan, execute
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
    is_answered = False

    def note_outcome(number: int, outcome: Outcome) -> None:
        nonlocal is_answered
        is_answered = is_answered or not isinstance(outcome, NotApplied) or breaker.is_refusal(outcome)
        on_outcome(number, outcome)

    call = limit_requests.check(checks, note_outcome, attempt_s_max=SILENCE_S)
    plan = execute(core, call, min(limit_s, breaker.timeout_s(start.now)), start)
    now = heard_at = start.now
    was_silent = False
    try:
        effect = next(plan)
        while True:
            if breaker.is_starting and was_silent and heard_at == start.now and not isinstance(effect, Send):
                raise Unavailable("no node can be reached")
            others_heard_at = breaker.heard_at
            event = yield effect
            now = event.now
            if breaker.heard_at != others_heard_at:  # a response to another request disproves silence too
                heard_at = max(heard_at, min(now, breaker.heard_at))
            if event.reply is not None:
                heard_at = breaker.heard_at = now
            elif isinstance(effect, Send) and now - heard_at >= SILENCE_S:
                # One silent node is no outage if others are known to answer, so the next one is tried.
                others_answer = heard_at > start.now or (
                    breaker.is_healthy and core.routes.has_failed(effect.address)
                )
                if was_silent or not others_answer or len(core.routes.addresses) == 1:
                    core.routes.note_failure(effect.address, now)
                    raise Unavailable(f"no node has answered for {SILENCE_S:g} s")
            if isinstance(effect, Send):
                was_silent = event.reply is None
            effect = plan.send(event)
            if was_silent and isinstance(effect, Send) and len(core.routes.addresses) == 1:
                # With no other node to try, a retry gets only what is left of the allowed silence.
                left_s = max(FAIR_ATTEMPT_S, heard_at + SILENCE_S - now)
                effect = effect._replace(timeout_s=min(effect.timeout_s, left_s))
    except StopIteration:
        pass
    except KvError as error:
        is_answered = is_answered or breaker.is_refusal(error)
        raise
    finally:
        plan.close()
        if is_answered:
            breaker.answered()
        else:
            breaker.failed(start.now, now)
