"""The messages with which a node collects the recent audit lines of the others."""

from typing import Annotated

import msgspec
from msgspec import Meta


class AuditRequest(msgspec.Struct, frozen=True, array_like=True, tag=155):
    """Asks for the newest lines that contain `match`."""

    id: int
    limit: Annotated[int, Meta(ge=1)]
    match: str


class AuditLine(msgspec.Struct, frozen=True, array_like=True):
    time_ms: Annotated[int, Meta(ge=0, lt=1 << 47)]
    action: str
    user: str
    address: str
    facts: dict[str, str]
    outcome: str


class AuditReply(msgspec.Struct, frozen=True, array_like=True, tag=156):
    id: int
    uptime_s: int
    lines: tuple[AuditLine, ...]
