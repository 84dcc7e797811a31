"""How kvctl says that something went wrong: what, what was tried where, and one next step."""

from __future__ import annotations

from contextlib import suppress
from typing import IO, Any

import click

from kvstore.cli import exit_codes, output
from kvstore.errors import (
    Conflict,
    KvError,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    Unauthenticated,
    Unavailable,
    Unsupported,
)

_UNKNOWN = "may have happened"
_CERTAIN = "nothing was changed"


class Failure(click.ClickException):
    """Ends a command with a message on stderr and an exit code."""

    def __init__(
        self, message: str, exit_code: int = exit_codes.FAILURE, next_step: str | None = None
    ) -> None:
        super().__init__(message)
        self.exit_code = exit_code  # type: ignore[misc] # click reads it from the instance
        self.next_step = next_step
        self.tried: list[tuple[str, str]] = []

    def show(self, file: IO[Any] | None = None) -> None:
        width = max((len(address) for address, _ in self.tried), default=0)
        lines = [f"kvctl: {self.message}", *(f"  {address:<{width}}  {what}" for address, what in self.tried)]
        if self.next_step:
            lines.append(f"next: {self.next_step}")
        # The exit code says it too, where stderr goes to a full disk.
        with suppress(OSError):
            click.echo(output.escaped("\n".join(lines)), file=file, err=True)


class Quiet(click.ClickException):
    """Ends a command with an exit code and no message: it was said already, or nobody listens."""

    def __init__(self, exit_code: int) -> None:
        super().__init__("")
        self.exit_code = exit_code  # type: ignore[misc] # click reads it from the instance

    def show(self, file: IO[Any] | None = None) -> None:
        pass


def of_error(error: KvError, *, is_write: bool = False) -> Failure:
    """What is known of a write is said in words that scripts may look for: both have the same exit code."""
    tried = error.fields.get("tried")
    message = error.detail
    if tried:
        message = message.partition(" (")[0]
    if isinstance(error, OutcomeUnknown) and _UNKNOWN not in message:
        message = f"the write {_UNKNOWN}: {message}"
    elif is_write and exit_codes.of_error(error) == exit_codes.UNAVAILABLE:
        message = f"{message}; {_CERTAIN}"
    if error.request_id:
        message = f"{message} [request {error.request_id}]"
    failure = Failure(message, exit_codes.of_error(error), _next_step(error))
    if isinstance(tried, list):
        failure.tried = tried
    return failure


def _next_step(error: KvError) -> str | None:
    if isinstance(error, OutcomeUnknown):
        return "read the key back: kvctl get KEY"
    if isinstance(error, Unauthenticated):
        return "put a token into KVCTL_TOKEN: `kvctl user add NAME --role ROLE` makes one"
    if isinstance(error, NoLeader):
        return "see which nodes are up: kvctl cluster status; kvctl shard ls"
    if isinstance(error, Overloaded):
        return "try again with a longer --timeout"
    if isinstance(error, Unavailable):
        return "check --endpoints (or KVCTL_ENDPOINTS) and that the nodes run: kvctl cluster status"
    if isinstance(error, Conflict):
        return "read the key again and repeat with its present revision"
    if isinstance(error, Unsupported):
        return "see what this version serves: kvctl --help"
    return None
