"""Collects the differences that the final comparison of a copy from etcd or Redis finds, and implements
`--prune`."""

import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import BytesIO
from itertools import islice
from typing import NamedTuple

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.failures import Failure

NAMED_MAX = 20
"""At most this many differing keys of each kind are listed. The preview of `--prune` lists all that it would
delete."""
DELETES_AT_ONCE = 250
_SPOOL_BYTES = 1 << 20


class Pruning(NamedTuple):
    is_wanted: bool
    is_confirmed: bool
    deletes_max: int | None = None


class Differences:
    """A key is *missed* if the target lacks it or has it wrong, and *surplus* if only the target has it."""

    def __init__(self, pruning: Pruning) -> None:
        self._pruning = pruning
        self._missed: list[str] = []
        self._missed_count = self._surplus_count = self._pruned_count = 0
        # Keep the names of the surplus keys, so that `--prune` deletes only keys that its preview has shown.
        # The names go into a file, as there may be millions. Without `--prune`, the first few stay in memory.
        self._surplus = tempfile.SpooledTemporaryFile(_SPOOL_BYTES) if pruning.is_wanted else BytesIO()  # noqa: SIM115

    def close(self) -> None:
        with suppress(OSError):  # Closing repeats a write that has failed.
            self._surplus.close()

    def add_missed(self, name: bytes, reason: str) -> None:
        self._missed_count += 1
        if len(self._missed) < NAMED_MAX:
            self._missed.append(f"key {output.printable(name, 200)}: {reason}")

    def add_surplus(self, name: bytes) -> None:
        self._surplus_count += 1
        if self._surplus_count > NAMED_MAX and not self._pruning.is_wanted:
            return
        try:
            self._surplus.write(name.hex().encode() + b"\n")
            self._surplus.flush()
        except OSError as error:
            raise Failure(
                f"the copy has ended, but --prune cannot save its list of keys: {error.strerror}",
                next_step="set TMPDIR to a writable directory with room, and repeat the command",
            ) from error

    def counts(self) -> dict[str, int]:
        """Returns the counts above 0."""
        counts = {"missed": self._missed_count, "surplus": self._surplus_count, "pruned": self._pruned_count}
        return {name: count for name, count in counts.items() if count}

    def settle(self, delete: Callable[[list[bytes]], int]) -> None:
        """Prints the differing keys, and deletes the surplus ones if `--prune` asks for that. `delete`
        returns how many keys it has deleted. If any key was missed, programs are probably still writing, so
        nothing is deleted."""
        for line in self._missed:
            output.say(line)
        if not self._surplus_count:
            return
        prunes = self._pruning.is_wanted and not self._missed_count
        for name in islice(self._surplus_names(), None if prunes else NAMED_MAX):
            output.say(f"key {output.printable(name, 200)}: only the target has it")
        what = f"{self._surplus_count:,} key(s) that only the target has"
        if not prunes:
            output.warn(f"kept {what}; after a complete copy, --prune lists and deletes them")
            return
        if (most := self._pruning.deletes_max) is not None and self._surplus_count > most:
            raise Failure(
                f"the copy has ended, and kept {what}: --max-deletes is {most:,}",
                next_step="check that the source is the right one, and complete",
            )
        if not self._pruning.is_confirmed:
            _confirm(what)
        names = self._surplus_names()
        while some := list(islice(names, DELETES_AT_ONCE)):
            self._pruned_count += delete(some)
        output.say(f"kvctl: deleted {self._pruned_count:,} key(s)")

    def require_none_missed(self, *, may_evict: bool = False) -> None:
        if self._missed_count:
            check = "check that the target's `maxmemory` evicts no keys, " if may_evict else ""
            raise Failure(
                f"{self._missed_count:,} key(s) of the source are not in the target, or differ there",
                next_step=f"{check}stop the programs that write to either side, and repeat the command",
            )

    def _surplus_names(self) -> Iterator[bytes]:
        self._surplus.seek(0)
        return (bytes.fromhex(line.decode()) for line in self._surplus)


def _confirm(what: str) -> None:
    if not sys.stdin.isatty():
        raise Failure(
            f"the copy has ended, and --prune would delete {what}", exit_codes.USAGE, "repeat with --yes"
        )
    if not click.confirm(f"Delete {what}?", err=True):
        raise Failure(f"the copy has ended, and kept {what}")
