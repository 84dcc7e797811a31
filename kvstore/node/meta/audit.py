"""Who was refused what, or would have been: for the log, and for operators who ask.

Refusals are equal if user, address and kind of grant are: a program that tries a million keys is one matter.
The first of them is a line at once, the others are counted and told every `QUIET_S`.
"""

from __future__ import annotations

import logging
from typing import Any, Final

import msgspec

from kvstore.access.caller import Caller
from kvstore.runtime.protocols import Runtime

log = logging.getLogger("kvstore.audit")

QUIET_S: Final = 10.0
KEPT_MAX: Final = 1_000
"""Kinds of refusals that are told apart; what comes beyond is counted together."""
NO_CREDENTIALS: Final = "a name"
"""Stands in the place of a grant where a request named nobody."""


def audit(what: str, who: str, where: str, **facts: Any) -> None:
    """One line of JSON in the log."""
    line = {"audit": what, "user": who or None, "from": where, **facts}
    log.info("%s", msgspec.json.encode(line).decode())


class Refused(msgspec.Struct):
    """Equal refusals."""

    user: str
    address: str = msgspec.field(name="from")
    grant: str
    """Missing at the last of them."""
    count: int = 0
    told: int = 0
    """So many of them are in the log."""
    is_quiet: bool = False
    """The log has heard of them a moment ago."""


class Refusals:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._found: dict[tuple[str, str, str], Refused] = {}
        self._is_observed = False

    def clear(self, *, is_observed: bool) -> None:
        """From here on requests are refused, or only observed."""
        self._found.clear()
        self._is_observed = is_observed

    def note(self, caller: Caller, grant: str) -> None:
        key = (
            caller.name,
            caller.address,
            NO_CREDENTIALS if grant == NO_CREDENTIALS else grant.partition(" ")[0],
        )
        refused = self._found.get(key)
        if refused is None:
            if len(self._found) >= KEPT_MAX:
                key = ("", "", "")
            refused = self._found.get(key) or Refused(key[0], key[1], grant)
        self._found[key] = refused
        refused.grant = grant
        refused.count += 1
        if not refused.is_quiet:
            self._tell(refused)

    def _tell(self, refused: Refused) -> None:
        audit(
            "would refuse" if self._is_observed else "refused",
            refused.user,
            refused.address,
            missing=refused.grant,
            count=refused.count - refused.told,
        )
        refused.told, refused.is_quiet = refused.count, True
        self._runtime.call_later(QUIET_S, self._listen, refused)

    def _listen(self, refused: Refused) -> None:
        refused.is_quiet = False
        if refused.count > refused.told:
            self._tell(refused)

    def rows(self) -> list[dict[str, Any]]:
        """The most frequent first."""
        rows = sorted(self._found.values(), key=lambda each: (-each.count, each.user, each.address))
        return [
            {"user": each.user or None, "from": each.address, "missing": each.grant, "count": each.count}
            for each in rows
        ]
