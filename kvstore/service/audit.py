"""Shows the recent audit lines of all nodes, and audits the writes of the gateway's tokens."""

from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from kvstore.errors import InvalidArgument
from kvstore.node.telemetry.audit import KEPT_LINES_MAX, OK, UNKNOWN, Act, covers, time_text
from kvstore.reserved import GATEWAY_TOKEN_ID_CHARS, GATEWAY_TOKENS
from kvstore.rules.access.grants import ADMIN
from kvstore.service.backend import Backend
from kvstore.service.context import Context, Done
from kvstore.wire.audit_messages import AuditLine, AuditRequest

ASK_S: Final = 2.0
RANGE_DELETE: Final = "delete range"
"""The action of a range delete. That of the etcd port ends in these words too."""


class AuditRow(msgspec.Struct, frozen=True):
    """One line of the audit log. `time` is just before the act, by the clock of `node`. `outcome` is `ok` or
    the code of an error."""

    time: str
    node: str
    user: str | None
    address: str = msgspec.field(name="from")
    action: str
    facts: dict[str, str]
    outcome: str


class RecentAudit(msgspec.Struct, frozen=True):
    """The recent audit lines, newest last. The nodes in `missing` have not reported. Each other node reports
    only the lines since it started, which was `uptime_s` ago. `more` says that `limit` has left out older
    lines."""

    lines: list[AuditRow]
    missing: list[str]
    uptime_s: dict[str, int]
    has_more: bool = msgspec.field(name="more")


async def recent_lines(
    backend: Backend, context: Context, limit: int, match: str, key: bytes | None
) -> RecentAudit:
    """Return the newest lines that contain `match`, or else those that may have deleted `key`."""
    context.caller.use(ADMIN)
    if match and key is not None:
        raise InvalidArgument("search either for a text or for a key")
    # A node reports its pending repeats beside the lines that it keeps.
    request = (
        AuditRequest(0, limit + 1, match)
        if key is None
        else AuditRequest(0, 2 * KEPT_LINES_MAX, RANGE_DELETE)
    )
    replies = await backend.view.audit_of_all(request, ASK_S)
    reported = {node: reply for node, reply in sorted(replies.items()) if reply is not None}
    lines = [(node, line) for node, reply in reported.items() for line in reply.lines]
    if key is not None:
        lines = [(node, line) for node, line in lines if _may_have_deleted(line, key)]
    rows = [
        AuditRow(time_text(it.time_ms), node, it.user or None, it.address, it.action, it.facts, it.outcome)
        for node, it in sorted(lines, key=lambda each: each[1].time_ms)[-limit:]
    ]
    missing = replies.keys() - reported.keys()
    uptimes_s: dict[str, int] = {node: reply.uptime_s for node, reply in reported.items()}
    return RecentAudit(rows, sorted(missing), uptimes_s, len(lines) > limit)


def _may_have_deleted(line: AuditLine, key: bytes) -> bool:
    return line.action.endswith(RANGE_DELETE) and line.outcome in (OK, UNKNOWN) and covers(line, key)


def with_token_audit[T](
    backend: Backend,
    context: Context,
    writes: Sequence[tuple[bytes, bool]],
    outcomes_of: Callable[[T], Sequence[object]],
    done: Done[T],
) -> Done[T]:
    """Begin an audit line for each (token's key, is it deleted), and return a callback that ends the lines
    before it calls `done`."""
    _ = context.deadline  # A malformed timeout must raise before a line is begun.
    acts = [token_act(backend, context, *write) for write in writes]

    def on_done(result: T | None, error: BaseException | None) -> None:
        outcomes = [error] * len(acts) if result is None else outcomes_of(result)
        for act, outcome in zip(acts, outcomes, strict=True):
            act.end_with(outcome)
        done(result, error)

    return on_done


def token_act(backend: Backend, context: Context, key: bytes, is_delete: bool) -> Act:
    """Begin the audit line for a write of a gateway token. Tokens are written as ordinary keys, so they have
    no route of their own that could begin the line."""
    act = backend.begin_act(context, "gateway token remove" if is_delete else "gateway token set")
    act.is_itemized = True
    return act.note(subject=key.removeprefix(GATEWAY_TOKENS)[:GATEWAY_TOKEN_ID_CHARS])
