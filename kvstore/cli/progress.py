"""The progress line of long commands, shown on stderr if that is a terminal."""

import time

import click

from kvstore.backup.events import Copied, Event, Note, Notice, Trouble
from kvstore.cli import output

PAUSE_S = 0.25
_CLEARED = "\r\x1b[K"


class Progress:
    """Counts keys and bytes. As a context manager, it clears the progress line on exit."""

    def __init__(self, what: str, *, is_quiet: bool) -> None:
        self._what = what
        self._is_quiet = is_quiet
        self._is_shown = output.is_interactive(is_quiet=is_quiet)
        self._began_at = self._shown_at = time.monotonic()
        self.keys = 0
        self.bytes = 0

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        self._clear()

    def add(self, keys: int, size: int) -> None:
        self.keys += keys
        self.bytes += size
        now = time.monotonic()
        if self._is_shown and now - self._shown_at >= PAUSE_S:
            self._shown_at = now
            click.echo(_CLEARED + self.text(), nl=False, err=True)

    def report(self, event: Event) -> None:
        """Shows an event of a backup or restore. Pass this method to `kvstore.backup` as its callback."""
        if isinstance(event, Copied):
            self.add(*event)
        else:
            self._clear()
            show(event, is_quiet=self._is_quiet)

    def text(self) -> str:
        rate = self.keys / max(time.monotonic() - self._began_at, 0.001)
        return f"{self._what} {self.keys:,} keys, {self.bytes / 1e6:,.1f} MB, {rate:,.0f} keys/s"

    def say(self, text: str) -> None:
        """Clears the progress line and writes a message on stderr, even with --quiet."""
        self._clear()
        output.say(text)

    def _clear(self) -> None:
        if self._is_shown:
            click.echo(_CLEARED, nl=False, err=True)


def show(event: Event, *, is_quiet: bool = False) -> None:
    """Prints an event of a backup or restore. Commands without a progress line pass this to `kvstore.backup`
    as its callback."""
    if isinstance(event, Trouble):
        output.warn(event.text)
    elif isinstance(event, Notice) or (isinstance(event, Note) and not is_quiet):
        output.say(f"kvctl: {event.text}")
