"""Reads every byte of an archive. It also detects that the cluster was set back while it was archived."""

from contextlib import ExitStack
from hashlib import sha256
from itertools import pairwise
from pathlib import Path

import msgspec

from kvstore.backup import scratch
from kvstore.backup.archive import layout, moments, replay
from kvstore.backup.archive.catalog import Catalog, Restorable
from kvstore.backup.full import holds
from kvstore.backup.full.sources import OnBlock, no_progress


def verified(directory: Path, on_block: OnBlock) -> Catalog:
    """Returns a catalog that lists all problems, and only the moments that can be trusted. Raises
    Unsupported."""
    with ExitStack() as stack:
        for series in layout.series_in(directory):
            for full in layout.fulls_in(series):
                stack.enter_context(holds.held(full.path))
        catalog = Catalog(directory, on_block)
        for old, new in pairwise([each for run in catalog.runs for each in run]):
            if _needs_comparison(catalog, old, new) and _digest(catalog, new) != _digest(
                catalog, new._replace(full=old.full)
            ):
                catalog.distrust(
                    old.full,
                    f"{old.full.name}: with its changes it differs from the next full backup. The cluster "
                    f"was set back before {moments.text_of(new.span.first_ms)}, so moments mix two histories",
                )
        return catalog


def _needs_comparison(catalog: Catalog, old: Restorable, new: Restorable) -> bool:
    """Whether to build the first moment of `new` twice, from the old and from the new full backup, and
    compare the results. A difference shows that the cluster was set back to an earlier state.

    The comparison is possible only if both backups can restore that moment. It is needed only if some file
    lacks timelines (the ids of the shards' histories), since with them the archiver detects a setback
    itself."""
    if (old.full, new.full) not in catalog.overlaps:
        return False
    for number in range(old.full.replays_from, new.file.number + 1):
        with new.file._replace(number=number).reader() as reader:
            if not all(each.timeline for each in reader.header.after.shards):
                return True
    return False


def _digest(catalog: Catalog, found: Restorable) -> int:
    """Hashes the keys and values at the file's first cut, regardless of their order."""
    with scratch.database(replay.SCHEMA) as tables:
        moment = replay.Moment(tables, found, catalog.manifests[found.full], (b"",))
        moment.replay(found.span.first_ms)
        rows = (row for rows in moment.rows_of(moment.manifest.shards[0], no_progress) for row in rows)
        return sum(int.from_bytes(sha256(msgspec.msgpack.encode(row[:2])).digest(), "big") for row in rows)
