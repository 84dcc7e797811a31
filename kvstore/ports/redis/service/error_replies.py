"""Encodes the errors of the service and of the store as Redis error replies."""

from typing import Final

from kvstore import phrases
from kvstore.errors import DiskFull, NotApplied, OutcomeUnknown, ReadOnly
from kvstore.node.replication.routing.unaware_reads import OnStandby
from kvstore.node.telemetry.audit import OK, UNKNOWN
from kvstore.ports.redis.engine.database import READ_ONLY
from kvstore.ports.redis.engine.replies import Error, encode

OOM: Final = "OOM the disk is nearly full: only commands that free space are accepted"
UNKNOWN_PREFIX: Final = f"-{phrases.OUTCOME_UNKNOWN}".encode()
ABORTED: Final = (b"*-1\r\n", b"_\r\n")
"""The reply of EXEC, in either protocol, if a watched key has changed."""


def error_reply(text: str) -> bytes:
    """Encodes an error reply. `text` begins with Redis' error code, such as `ERR`."""
    return encode(Error(text.encode()), 2)


def reply_for(error: BaseException) -> bytes:
    if isinstance(error, DiskFull):
        return error_reply(f"OOM {error.detail}" if "max" in error.fields else OOM)
    if isinstance(error, ReadOnly):
        return error_reply(READ_ONLY)
    if isinstance(error, OnStandby):
        return error_reply(f"MASTERDOWN {error.detail}")
    if isinstance(error, OutcomeUnknown):
        return error_reply(f"{phrases.OUTCOME_UNKNOWN}: {error}")
    code = "TRYAGAIN" if isinstance(error, NotApplied) and error.retryable else "ERR"
    return error_reply(f"{code} {error}")


def outcome_of(reply: bytes) -> str:
    """Returns the outcome for the audit line of a command. An empty `reply` means that no reply arrived."""
    if not reply or reply.startswith(UNKNOWN_PREFIX):
        return UNKNOWN
    if not reply.startswith(b"-"):
        return OK
    return "partial" if phrases.kind_of(reply[1:].decode(errors="replace")) == "partly_flushed" else "failed"
