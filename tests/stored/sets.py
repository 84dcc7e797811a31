"""The golden sets: each is one compressed tar file, with the folder `stored` and the file `notes.json`."""

import json
import shutil
import tarfile
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from kvstore.files import OsFiles
from kvstore.node.disk.tablets import directory_of
from kvstore.node.repair import offline
from kvstore.node.repair.salvage import SalvageEngine, with_log
from kvstore.store import Machine
from kvstore.store.engine.rocks import RocksEngines
from kvstore.store.format import keys
from kvstore.store.txn.intents import Prepared, decode_record
from kvstore.types import META_SHARD
from tests.stored.contents import Notes
from tests.support.local_cluster import LocalCluster

FOLDER = Path(__file__).parent / "golden"


def names(kind: str) -> list[str]:
    return sorted(path.name.removesuffix(".tar.xz") for path in FOLDER.glob(f"{kind}-*.tar.xz"))


class ClusterOfAnyRelease(LocalCluster):
    date_shift_s = 0.0
    """How far the dates of nodes that start from now on are ahead of this machine's."""

    def command(self, name: str) -> list[str]:
        words = super().command(name)
        if self.date_shift_s:
            at = words.index("-m")
            words[at + 1 : at + 2] = ["tests.stored.shifted_node", str(self.date_shift_s)]
        return words

    def _variables(self, name: str) -> dict[str, str]:
        given = super()._variables(name)
        if "PYTHONPATH" in self.environment:
            del given["KVSTORE_TIMEOUTS_FOUNDING_S"]  # The first releases do not know it.
        return given


def cluster_in(
    place: Path, nodes: int = 1, shards: int = 2, *, has_ports: bool = True
) -> ClusterOfAnyRelease:
    """The small log files keep the sets small."""
    settings = {"storage": {"wal_segment_bytes": 1 << 20}}
    return ClusterOfAnyRelease(place, nodes, shards, settings, etcd=has_ports, redis=has_ports)


def pack(name: str, stored: Path, notes: Notes) -> None:
    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if Path(member.name).name.startswith("LOG"):  # RocksDB's diary names this machine's paths.
            return None
        return member.replace(uid=0, gid=0, uname="", gname="", mtime=int(member.mtime), deep=False)

    (notes_file := stored.with_name("notes.json")).write_text(json.dumps(notes, indent=1))
    FOLDER.mkdir(exist_ok=True)
    with tarfile.open(FOLDER / f"{name}.tar.xz", "w:xz") as packed:
        packed.add(stored, "stored", filter=anonymous)
        packed.add(notes_file, notes_file.name, filter=anonymous)


def unpack(name: str, place: Path) -> tuple[Path, Notes]:
    with tarfile.open(FOLDER / f"{name}.tar.xz") as packed:
        packed.extractall(place, filter="data")
    return place / "stored", json.loads((place / "notes.json").read_text())


def age_s(stored: Path) -> float:
    """The time since the last write to an unpacked set."""
    return time.time() - max(each.stat().st_mtime for each in stored.rglob("*") if each.is_file())


class Backlog(NamedTuple):
    unapplied_entries: int
    open_transactions: int
    """Prepared but undecided when the whole log is applied. Each counts once for each of its shards."""


def backlog_of(directory: Path) -> Backlog:
    """Examines the data shards in a copy of a stopped node's directory."""
    files, unapplied, prepared = OsFiles(), 0, 0
    with TemporaryDirectory() as scratch:
        copy = shutil.copytree(directory, Path(scratch, "copy"))
        with offline.stopped_node(files, str(copy)) as held:
            for shard, replica in offline.read_log(files, held).replicas.items():
                if shard == META_SHARD:
                    continue
                tablet = RocksEngines(files).open(str(copy / "tablets" / directory_of(replica)))
                applied = Machine(tablet).applied
                unapplied += sum(entry.index > applied for entry in replica.entries)
                replayed, _ = with_log(SalvageEngine(tablet), replica, print)
                found = (decode_record(record) for _, record in replayed.scan(keys.TXN, keys.TXN_END))
                prepared += sum(isinstance(record, Prepared) for record in found)
                tablet.close()
    return Backlog(unapplied, prepared)
