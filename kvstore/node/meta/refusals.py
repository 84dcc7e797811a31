"""Counts refused requests, for the audit log and for `GET /v1/auth`.

Refusals with the same user, address and kind of grant form one group, so that a program that tries a million
keys does not flood the log. A group's first refusal is logged at once, and later ones as a count every
`QUIET_S`.
"""

from typing import Final

import msgspec

from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Denied
from kvstore.node.telemetry.audit import QUIET_S, Act, AuditLog
from kvstore.rules.access.caller import Caller

GROUPS_MAX: Final = 1_000
"""The maximum number of groups. Refusals that would need a further group are counted together."""
NO_CREDENTIALS: Final = "a name"
"""`GET /v1/auth` has this in place of the missing grant of an unauthenticated request. Scripts read it."""


class RefusalGroup(msgspec.Struct):
    """Refusals with the same user, address and kind of grant."""

    user: str
    address: str
    grant: str
    """The grant that the latest of these requests lacked."""
    count: int = 0
    logged: int = 0
    """How many of the refusals have been logged."""
    since_ms: int = 0
    """The Unix time of the first refusal that has not been logged."""
    is_quiet: bool = False
    """A line was logged less than `QUIET_S` ago, so further refusals are only counted."""


class RefusalRow(msgspec.Struct, frozen=True):
    """One group as `GET /v1/auth` shows it. `missing` is the grant that its latest request lacked."""

    user: str | None
    address: str = msgspec.field(name="from")
    missing: str
    count: int


class RefusalLog:
    def __init__(self, runtime: Runtime, audit: AuditLog) -> None:
        self._audit = audit
        self._runtime = runtime
        self._groups: dict[tuple[str, str, str], RefusalGroup] = {}
        self._is_observed = False

    def clear(self, *, is_observed: bool) -> None:
        """Reset the counts, because the authentication mode has changed."""
        self._groups.clear()
        self._is_observed = is_observed

    def note(self, caller: Caller, grant: str) -> None:
        key = (caller.name, caller.address, grant.partition(" ")[0])
        if key not in self._groups and len(self._groups) >= GROUPS_MAX:
            key = ("", "", "")
        group = self._groups.setdefault(key, RefusalGroup(key[0], key[1], grant))
        group.grant = grant
        if group.count == group.logged:
            group.since_ms = max(0, int(self._runtime.wall_s() * 1000))
        group.count += 1
        if not group.is_quiet:
            self._log(group)

    def _log(self, group: RefusalGroup) -> None:
        action, outcome = ("would refuse", "allowed") if self._is_observed else ("refused", Denied.code)
        missing = "valid credentials" if group.grant == NO_CREDENTIALS else group.grant
        facts = {"missing": missing, "count": group.count - group.logged}
        self._audit.write(
            Act(self._audit, group.since_ms, action, group.user, group.address, facts, outcome=outcome)
        )
        group.logged, group.is_quiet = group.count, True
        self._runtime.call_later(QUIET_S, self._end_quiet, group)

    def _end_quiet(self, group: RefusalGroup) -> None:
        group.is_quiet = False
        if group.count > group.logged:
            self._log(group)

    def rows(self) -> list[RefusalRow]:
        """The groups, the largest first."""
        groups = sorted(self._groups.values(), key=lambda each: (-each.count, each.user, each.address))
        return [RefusalRow(each.user or None, each.address, each.grant, each.count) for each in groups]
