"""The audit log has one line of JSON for each *act*: an administrative operation, or one that deletes data in
bulk.

A line is written when its act ends, but has the time at which the act began. So a restore to that time gives
the keys as they were before the act. The newest lines are also kept in memory, for `kvctl audit`.
"""

import logging
import re
from collections import Counter, deque
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Self

import msgspec

from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import ConfirmRequired, NotApplied, OutcomeUnknown, WrongRoute
from kvstore.reserved import GATEWAY, GATEWAY_TOKEN_ID_CHARS
from kvstore.rules.access.grants import PRINTABLE_CHARS_MAX, printable
from kvstore.wire.audit_messages import AuditLine, AuditReply, AuditRequest

log = logging.getLogger("kvstore.audit")

OK: Final = "ok"
UNKNOWN: Final = OutcomeUnknown.code
QUIET_S: Final = 10.0
"""Repeats are counted for this long, and then written as one line."""
BURST_LINES_MAX: Final = 100
"""A caller gets at most this many lines for one kind of act within `QUIET_S`. Further acts are only counted,
even if their details differ."""
BURSTS_MAX: Final = 1_000
KEPT_LINES_MAX: Final = 1_000
FACT_CHARS_MAX: Final = 256
"""The lines kept in memory cut each detail to this length. This limit does not apply to the written log."""
_ESCAPE: Final = re.compile(rb"\\(?:(x[\da-f]{2})|[nrt]|u[\da-f]{4}|U00(?:0[\da-f]|10)[\da-f]{4})")


@dataclass(slots=True, eq=False)
class Act:
    """An audited operation that has begun. Finish it with `end`, `skip` or a `with` block; later calls are
    ignored."""

    audit: AuditLog
    time_ms: int
    action: str
    user: str
    address: str
    facts: dict[str, Any] = field(default_factory=dict)
    totals: Counter[str] = field(default_factory=Counter)
    """Counts such as `deleted`. When repeated acts are summarized in one line, these are added up."""
    outcome: str = UNKNOWN
    is_itemized: bool = False
    """Whether a successful act gets its own line even beyond `BURST_LINES_MAX`."""

    def note(self, **facts: Any) -> Self:
        """Add details to the act's line. Never pass a stored value or a secret. A detail of type bytes is
        treated as a key."""
        for name, fact in facts.items():
            if fact is not None:
                self.facts[name] = _shown(fact) if isinstance(fact, bytes) else fact
        return self

    def end(self, outcome: str) -> None:
        if self in self.audit.running:
            self.skip()
            self.outcome = outcome
            self.audit.add(self)

    def end_with(self, result: object) -> None:
        """End the act: as a failure if `result` is an exception, and else as a success."""
        if isinstance(result, WrongRoute | ConfirmRequired):
            self.skip()  # The client will retry at another node, or with a confirmation.
        elif isinstance(result, BaseException):
            self.end(result.code if isinstance(result, NotApplied) else UNKNOWN)
        else:
            self.end(OK)

    def skip(self) -> None:
        """End the act without writing a line."""
        self.audit.running.pop(self, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # Write nothing when the garbage collector closes an abandoned coroutine: its timing would make
        # simulations unrepeatable.
        if not isinstance(error, GeneratorExit):
            self.end_with(error)


@dataclass(slots=True)
class _Burst:
    """The audited acts of one user from one address, within one period of `QUIET_S`."""

    ends_s: float
    line_counts: Counter[str] = field(default_factory=Counter)
    last: object = None
    repeats: dict[tuple[str, str, bool], Act] = field(default_factory=dict)


class AuditLog:
    def __init__(self, runtime: Runtime) -> None:
        self.running: dict[Act, None] = {}
        self._runtime = runtime
        self._started_s = runtime.now()
        self._bursts: dict[tuple[str, str], _Burst] = {}
        self._kept: dict[tuple[str, str], deque[tuple[int, AuditLine]]] = {}
        """The newest lines with their numbers, by action and user."""
        self._written_count = 0

    def begin(self, action: str, user: str, address: str, since_s: float | None = None) -> Act:
        """Begin an act. Its time must lie before its effect, so call this first, or pass an earlier
        `Runtime.now` as `since_s`."""
        wall_s = self._runtime.wall_s() - (0 if since_s is None else self._runtime.now() - since_s)
        act = Act(self, max(0, int(wall_s * 1000)), action, user, address)
        self.running[act] = None
        return act

    def add(self, act: Act) -> None:
        """Write the line of an act that has ended, or count it as a repeat."""
        burst, content = self._burst_of(act), (act.action, act.facts, act.outcome)
        is_same = content == burst.last
        has_room = burst.line_counts[act.action] < BURST_LINES_MAX or (act.is_itemized and act.outcome == OK)
        if has_room and not is_same:
            self._write_repeats(burst)
            burst.last = content
            burst.line_counts[act.action] += 1
            self.write(act)
            return
        if not burst.repeats:
            self._runtime.call_later(max(0, burst.ends_s - self._runtime.now()), self._write_repeats, burst)
        act.totals["count"] = 1
        summary = burst.repeats.setdefault((act.action, act.outcome, is_same), act)
        if summary is not act:
            summary.time_ms = min(summary.time_ms, act.time_ms)
            summary.totals.update(act.totals)
            summary.facts = {
                name: fact for name, fact in summary.facts.items() if act.facts.get(name) == fact
            }

    def write(self, act: Act) -> None:
        """Write a line at once. The caller summarises its own repeats."""
        line = {"audit": act.action, "user": act.user or None, "from": act.address, **act.facts, **act.totals}
        line |= {"time": time_text(act.time_ms), "outcome": act.outcome}
        log.info("%s", msgspec.json.encode(line).decode())
        self._written_count += 1
        self._kept.setdefault((act.action, act.user), deque()).append((self._written_count, _line_of(act)))
        if self._written_count > KEPT_LINES_MAX:
            # Drop a line of the most frequent action and user, so that a busy program cannot push out the
            # rare lines.
            commonest = max(self._kept, key=lambda kind: len(self._kept[kind]))
            self._kept[commonest].popleft()
            if not self._kept[commonest]:
                del self._kept[commonest]

    def report(self, request: AuditRequest, node: str = "") -> AuditReply:
        """Return the matching lines in the order of time, including the repeats that are still being
        counted. The name of this `node` counts as a part of each line."""
        lines = [line for _, line in sorted(each for kept in self._kept.values() for each in kept)]
        lines += (_line_of(act) for burst in self._bursts.values() for act in burst.repeats.values())
        found = [line for line in lines if request.match.lower() in _text_of(line, node).lower()]
        found.sort(key=lambda line: line.time_ms)
        uptime_s = int(self._runtime.now() - self._started_s)
        return AuditReply(request.id, uptime_s, tuple(found[-request.limit :]))

    def close(self) -> None:
        """Write all pending lines. Call this when the node stops. Acts that are still running get an unknown
        outcome."""
        for act in list(self.running):
            act.end(UNKNOWN)
        for burst in self._bursts.values():
            self._write_repeats(burst)

    def _burst_of(self, act: Act) -> _Burst:
        bursts, now_s = self._bursts, self._runtime.now()
        while bursts and (bursts[oldest := next(iter(bursts))].ends_s <= now_s or len(bursts) > BURSTS_MAX):
            self._write_repeats(bursts.pop(oldest))
        return bursts.setdefault((act.user, act.address), _Burst(now_s + QUIET_S))

    def _write_repeats(self, burst: _Burst) -> None:
        for summary in burst.repeats.values():
            self.write(summary)
        burst.repeats.clear()


def time_text(time_ms: int) -> str:
    time = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def covers(line: AuditLine, key: bytes) -> bool:
    """Whether `key` lies in the range of a line that deletes one. A bound that the line lacks, as a summary
    of different ranges does, excludes no key."""
    prefix, start, end = (_unescaped(line.facts.get(name, "")) for name in ("prefix", "start", "end"))
    key = _unescaped(_shown(key))  # The bounds are cut and escaped, so the key must be too.
    if len(line.facts.get("end", "")) > PRINTABLE_CHARS_MAX:
        end += b"\0"  # The end was cut, so a key that is cut to the same text may precede it.
    # To etcd, the end NUL means the end of all keys.
    return key.startswith(prefix) and start <= key and (end in (b"", b"\0") or key < end)


def _unescaped(shown: str) -> bytes:
    """Undo the escapes of `printable`, which would change the order of keys."""

    def meant(escape: re.Match[bytes]) -> bytes:
        return escape[0].decode("unicode_escape").encode("latin-1" if escape[1] else "utf-8", "replace")

    return _ESCAPE.sub(meant, shown.encode())


def _shown(key: bytes) -> str:
    """Return a key as text for the log. The gateway's keys contain hashes of its clients' tokens, so they are
    cut after the token's id."""
    if key.startswith(GATEWAY):
        key = key[: max(len(GATEWAY), key.find(b"/", len(GATEWAY)) + 1) + GATEWAY_TOKEN_ID_CHARS]
    return printable(key[: 4 * FACT_CHARS_MAX])


def _line_of(act: Act) -> AuditLine:
    facts = {}
    for name, fact in {**act.facts, **act.totals}.items():
        text = fact if isinstance(fact, str) else msgspec.json.encode(fact).decode()
        facts[name] = text if len(text) <= FACT_CHARS_MAX else f"{text[:FACT_CHARS_MAX]}..."
    return AuditLine(act.time_ms, act.action, act.user, act.address, facts, act.outcome)


def _text_of(line: AuditLine, node: str) -> str:
    facts = (f"{name}={fact}" for name, fact in line.facts.items())
    return " ".join((node, line.user or "anonymous", line.address, line.action, *facts, line.outcome))
