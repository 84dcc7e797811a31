"""Checks TTLs and leases: no key expires early, comes back, or outlives its lease.

Each key and lease belongs to one client. The client sends one request at a time, and abandons the key or
lease once a request about it gets no answer.

| kind | of | argument | result |
|---|---|---|---|
| keep | key | `{"ttl_s"}` or `{"lease"}` | `{}`; None: there is no such lease |
| touch | key | `{"ttl_s"}` | `{}`; None: no such key |
| look | key | `{"is_final"?}` | `{"is_there"}` |
| grant | lease | `{"ttl_s"}` | `{}`; None: a lease with this id exists |
| renew | lease | | `{"left_s"}`; None: there is no such lease |
| revoke | lease | | `{"is_complete"}`; None: there is no such lease |

A conflict has the same meaning as the result None.

A key or lease must live for its TTL, counted from when the successful request was *sent*. An outage may
lengthen its life but never shorten it. The final `look` operations check that it does expire.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from chaos.history import Operation

KINDS = frozenset({"keep", "touch", "look", "grant", "renew", "revoke"})
DRIFT = 0.05
"""Fraction by which the store's clocks may run faster than the clients'."""

NEVER = float("-inf")


@dataclass
class Life:
    """The known lifetime of a lease, or of a key with a TTL."""

    until: float = NEVER
    """The lease or key is certainly alive before this time."""
    is_over: bool = False
    """The lease or key has certainly ended, and has not been created again."""
    keys: set[str] = field(default_factory=set)


@dataclass
class TrackedKey:
    life: Life
    is_gone: bool = False
    """A read has found the key absent."""


type Ahead = Callable[[float], float]
"""Maps a time to the seconds that the shard clocks may be ahead by then, in addition to drift."""


def check_lives(history: Iterable[Operation], ahead: Ahead = lambda now: 0.0) -> list[str]:
    """Describe each violation in the history, client by client."""
    by_client: dict[int, list[Operation]] = {}
    for operation in history:
        if operation.kind in KINDS:
            by_client.setdefault(operation.process, []).append(operation)
    return [fault for own in by_client.values() for fault in _ClientChecker(ahead).faults(own)]


class _ClientChecker:
    def __init__(self, ahead: Ahead) -> None:
        self._ahead = ahead
        self._leases: dict[str, Life] = {}
        self._keys: dict[str, TrackedKey] = {}
        self._faults: list[str] = []

    def faults(self, operations: list[Operation]) -> list[str]:
        for operation in operations:
            if operation.outcome in ("ok", "conflict"):
                getattr(self, f"_{operation.kind}")(operation)
            elif operation.outcome == "unknown":
                self._stop_tracking(operation)
        return self._faults

    def _stop_tracking(self, operation: Operation) -> None:
        """Stop tracking the target of an operation of unknown outcome, which may apply at any time or
        never."""
        if operation.kind in ("grant", "renew", "revoke"):
            life = self._leases.pop(operation.key, None)
            for key in life.keys if life is not None and operation.kind == "revoke" else ():
                self._keys.pop(key, None)
        elif operation.kind in ("keep", "touch"):
            self._keys.pop(operation.key, None)

    def _say(self, operation: Operation, what: str) -> None:
        self._faults.append(f"{operation.kind} {operation.key} at {operation.invoked:.3f}: {what}")

    def _surely_lives(self, life: Life, now: float | None) -> bool:
        return now is not None and not life.is_over and now < life.until - self._ahead(now)

    def _grant(self, operation: Operation) -> None:
        life = self._leases.get(operation.key)
        if operation.result is None:
            if life is not None and life.is_over:
                self._say(operation, "refused, although the lease of this id has ended")
            return
        if life is not None and self._surely_lives(life, operation.returned):
            self._say(operation, f"granted, although one of this id lives until {life.until:.3f}")
        ttl_s = operation.argument["ttl_s"]
        self._leases[operation.key] = Life(operation.invoked + ttl_s * (1 - DRIFT))

    def _renew(self, operation: Operation) -> None:
        life = self._leases.get(operation.key)
        if life is None:
            return
        if operation.result is None:
            if self._surely_lives(life, operation.returned):
                self._say(operation, f"not found, although it lives until {life.until:.3f}")
            life.until, life.is_over = NEVER, True
        elif life.is_over:
            self._say(operation, "renewed, although it has ended")
        else:
            until = operation.invoked + operation.result["left_s"] * (1 - DRIFT)
            life.until = max(life.until, until)

    def _revoke(self, operation: Operation) -> None:
        life = self._leases.get(operation.key)
        if life is None:
            return
        if operation.result is None and self._surely_lives(life, operation.returned):
            self._say(operation, f"not found, although it lives until {life.until:.3f}")
        life.until, life.is_over = NEVER, True
        if operation.result is not None and operation.result["is_complete"]:
            for key in life.keys:
                kept = self._keys.get(key)
                if kept is not None and kept.life is life:
                    kept.is_gone = True

    def _keep(self, operation: Operation) -> None:
        ttl_s, lease = operation.argument.get("ttl_s"), operation.argument.get("lease")
        if lease is None:
            self._keys[operation.key] = TrackedKey(Life(operation.invoked + ttl_s * (1 - DRIFT)))
            return
        life = self._leases.get(lease)
        if life is None:
            self._keys.pop(operation.key, None)
        elif operation.result is None:
            if self._surely_lives(life, operation.returned):
                self._say(operation, f"no lease {lease}, although it lives until {life.until:.3f}")
            life.until, life.is_over = NEVER, True
        elif life.is_over:
            self._say(operation, f"tied to lease {lease}, which has ended")
        else:
            life.keys.add(operation.key)
            self._keys[operation.key] = TrackedKey(life)

    def _touch(self, operation: Operation) -> None:
        self._found(operation, is_there=operation.result is not None)
        kept = self._keys.pop(operation.key, None) if operation.result is not None else None
        # A key that has both a lease and a TTL is not tracked.
        if kept is not None and operation.key not in kept.life.keys:
            self._keep(operation)

    def _look(self, operation: Operation) -> None:
        self._found(operation, is_there=operation.result["is_there"])

    def _found(self, operation: Operation, *, is_there: bool) -> None:
        kept = self._keys.get(operation.key)
        if is_there:
            if operation.argument and operation.argument.get("is_final"):
                self._say(operation, "still there long after its time")
            if kept is not None and kept.is_gone:
                self._say(operation, "is there again, or still, behind its end")
            return
        if kept is None:
            return
        if not kept.is_gone and self._surely_lives(kept.life, operation.returned):
            self._say(operation, f"gone, although it lives until {kept.life.until:.3f}")
        kept.is_gone = True
