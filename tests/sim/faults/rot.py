"""Chooses a synced byte of a log, where a flipped bit is bit rot and not a torn write."""

from random import Random

from kvstore.files import join
from kvstore.wal.batch import nonce_of, starts
from kvstore.wal.segment import HEADER_BYTES, number_of
from tests.sim.world.cluster import DATA
from tests.support.sim_files import SimFiles

WAL = join(DATA, "wal")


def rot_place(files: SimFiles, rng: Random) -> tuple[str, int] | None:
    """A random byte in any batch but the last two. The later batches prove that it was synced."""
    if not files.exists(WAL):
        return None
    found: list[tuple[str, int]] = []
    for name in files.list(WAL):
        if number_of(name.replace("kept-", "wal-")) is None:
            continue
        path = join(WAL, name)
        content = files.read(path)
        begun = list(starts(content, HEADER_BYTES, nonce_of(content, HEADER_BYTES)))
        found += [(path, offset) for offset in begun]
    if len(found) < 4:
        return None
    path, offset = rng.choice(found[:-2])
    later = [each for where, each in found if where == path and each > offset]
    end = later[0] if later else offset + 64
    return path, rng.randrange(offset, end)
