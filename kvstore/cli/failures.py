"""kvctl's error messages: what failed, what each node answered, and one next step."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any

import click

from kvstore import errors
from kvstore.cli import exit_codes, output

_UNKNOWN = "may have happened"
_CERTAIN = "nothing was changed"
READ_BACK = "read the key back: kvctl get KEY"
_NEXT_STEPS: dict[type[errors.KvError], str] = {
    errors.OutcomeUnknown: "see whether it has taken effect before you repeat it",
    errors.Unauthenticated: "set KVCTL_TOKEN to a token: `kvctl user add NAME --role ROLE` creates one",
    errors.NoLeader: "see which nodes are up: kvctl cluster status; kvctl shard ls",
    errors.Overloaded: "try again with a longer --timeout",
    errors.Unavailable: "check --endpoints (or KVCTL_ENDPOINTS) and that the nodes run: kvctl cluster status",
    errors.Conflict: "read the key again and retry with its current revision",
    errors.Unsupported: "see what this version supports: kvctl --help",
}
"""The advice to print for each class of error. The first class that matches is used."""
_AT_OLD_SITE = {
    "standby": "for current data, give --endpoints (or KVCTL_ENDPOINTS) the nodes of the standby's source",
    "switched-away": "give --endpoints (or KVCTL_ENDPOINTS) the nodes of the site that has replaced it",
}
"""By the reason of a refusal from nodes that run, but have only old data. It goes before `_NEXT_STEPS`."""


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
        # If stderr cannot be written (a full disk), the exit code still reports the failure.
        with suppress(OSError):
            click.echo(output.for_stderr("\n".join(lines), "ERROR"), file=file, err=True)


class Quiet(click.ClickException):
    """Ends a command with an exit code and no message."""

    def __init__(self, exit_code: int) -> None:
        super().__init__("")
        self.exit_code = exit_code  # type: ignore[misc] # click reads it from the instance

    def show(self, file: IO[Any] | None = None) -> None:
        pass


@contextmanager
def writing_to(path: object) -> Iterator[None]:
    """Names `path` in an OSError that has no file name, which would otherwise be blamed on stdout."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or str(path)
        raise


@contextmanager
def writing_whole(what: str) -> Iterator[None]:
    """For output that is useless in part. Other commands end with 0 when the reader of stdout goes away."""
    try:
        yield
    except BrokenPipeError:
        output.abandon()
        raise Failure(f"the reader of stdout ended before the {what} did: it is incomplete") from None


def of_error(error: errors.KvError, *, is_write: bool = False, if_unknown: str | None = None) -> Failure:
    """Converts an error of the client into a `Failure`. `if_unknown` replaces the general advice for an
    unknown outcome.

    A write that failed and a write with an unknown outcome share exit code 6. Scripts tell them apart by
    searching the message for the texts of `_CERTAIN` and `_UNKNOWN`, so do not reword those texts."""
    if hasattr(error, "next_step"):
        # Only the errors of backups have `next_step`. Importing them here keeps other commands from loading
        # that package.
        from kvstore.backup.errors import CheckFailed, Misuse

        codes = {Misuse: exit_codes.USAGE, CheckFailed: exit_codes.CHECK_FAILED}
        code = next((code for kind, code in codes.items() if isinstance(error, kind)), exit_codes.FAILURE)
        return Failure(error.detail, code, error.next_step)
    tried = error.fields.get("tried")
    message = error.detail
    if tried:
        message = message.partition(" (")[0]
    if isinstance(error, errors.OutcomeUnknown):
        message = message if _UNKNOWN in message else f"the write {_UNKNOWN}: {message}"
    elif is_write and exit_codes.of_error(error) == exit_codes.UNAVAILABLE:
        message = f"{message}; {_CERTAIN}"
    if error.request_id:
        message = f"{message} [request {error.request_id}]"
    next_step = next((step for kind, step in _NEXT_STEPS.items() if isinstance(error, kind)), None)
    next_step = _AT_OLD_SITE.get(error.fields.get("reason", ""), next_step)
    if if_unknown and isinstance(error, errors.OutcomeUnknown):
        next_step = if_unknown
    failure = Failure(message, exit_codes.of_error(error), next_step)
    if isinstance(tried, list):
        failure.tried = tried
    return failure
