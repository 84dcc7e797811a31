"""Bit rot: flipped bits or wrong values in the files of one node at a time, which the cluster must repair.

`flip-bits` flips bits in the tables and manifests of one running node, and every third time in its log,
with a restart. It takes a backup, and goes on to another node once the damaged files are replaced. Combine
it with `resize` and `split`. In the end every shard must have three intact, equal copies, and they and all
backups must have 4,000 keys that no client has touched. It shortens `storage.scrub_s`, and is not part of
`--nemesis all`.

`wrong-value` changes one of those keys under a valid checksum. The nodes must replace that tablet unasked.
"""

import json
import random
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import rocksdict

from chaos.faults.nemesis import Fault, Nemesis
from chaos.targets.cluster import TargetError
from chaos.targets.local import PROJECT, LocalCluster

SETTINGS = {
    "storage": {"scrub_s": 5, "wal_segment_bytes": 1 << 20},
    "placement": {"down_s": 10, "replace_s": 15},
}
"""Scrubs and rebuilds come within seconds instead of hours."""
COLD_KEYS = 4000
"""Keys that no client reads or writes, so that only a scrub or a copy meets their damage."""
TABLE_BYTES_MIN = 8192
"""The first half of such a table holds only records. A damaged filter, further on, does no harm."""


class FlipBits(Nemesis):
    """Bits flip in the files of one node, and a backup is taken; combine with resize and split."""

    kind = "flip-bits"

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._nodes = cluster
        self._cold = {f"cold/{number}": rng.randbytes(200).hex() for number in range(COLD_KEYS)}
        self._flipped: list[tuple[str, Path]] = []
        self._backups: list[Path] = []
        lines = "".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in self._cold.items())
        self._kvctl("import", "-", given=lines)
        # With short logs, new replicas need snapshots.
        self._kvctl("cluster", "reclaim", "--keep-history")

    def begin(self, now_s: float) -> Fault | None:
        if not self._is_repaired() or (name := self._any()) is None:
            return None
        tablets = sorted(self._nodes.data[name].glob("**/tablets/*"))
        self._flipped = []
        for tablet in self.rng.sample(tablets, min(len(tablets), 3)):
            # The node may delete a file at any moment.
            with suppress(FileNotFoundError, IndexError):
                tables = [each for each in tablet.glob("*.sst") if each.stat().st_size >= TABLE_BYTES_MIN]
                others = [*tablet.glob("MANIFEST-*"), tablet / "CURRENT"]
                path = self.rng.choice(sorted(tables if self.rng.random() < 0.8 else others))
                flip(path, self.rng.randrange(max(1, path.stat().st_size // 2)), self.rng.randrange(8))
                self._flipped.append((name, path))
        if not self._flipped:
            return None
        fault = self._fault(now_s, name)
        fault.effects = len(self._flipped)
        fault.proof = "flipped a bit in " + ", ".join("/".join(path.parts[-2:]) for _, path in self._flipped)
        backup = self.cluster.directory / f"backup-{len(self.faults)}"
        # Other faults may fail a backup. One that succeeds must be true.
        with suppress(TargetError):
            self._kvctl("backup", "create", str(backup))
            self._backups.append(backup)
        return fault

    def end(self, fault: Fault, now_s: float) -> None:
        (name,) = fault.nodes
        if len(self.faults) % 3 == 0 and name in self._healthy():
            # Only a start reads the log. Damage at its very end would look like a torn write.
            self.cluster.kill(name)
            oldest = min(self._nodes.data[name].glob("wal/wal-*"))
            flip(oldest, self.rng.randrange(len(oldest.read_bytes().rstrip(b"\0")) // 2))
            fault.proof += f", and in {oldest.name} before a restart"
            self.cluster.start(name)
        fault.ended = now_s

    def _damaged_files(self) -> list[Path]:
        return [path for name, path in self._flipped if name in self.cluster.names and path.exists()]

    def _is_repaired(self) -> bool:
        """A damaged tablet is deleted only once an intact replica votes in its place."""
        with suppress(OSError):
            asked = self._any() or self.cluster.names[0]
            rows = self.cluster.get(asked, "/v1/shards")["shards"]
            roles = {each["role"] for row in rows for each in row["replicas"]}
            state = self.cluster.get(asked, "/v1/cluster")
            signs = {*roles, *(each["name"] for each in state["troubles"])} & {
                "quarantined",
                "no_quarantine",
                "member",
            }
            return not (self._damaged_files() or signs or state["nodes_down"])
        return False

    def settle(self, timeout_s: float) -> None:
        self.cluster.wait_until(
            self._is_repaired, timeout_s, f"{self._damaged_files()} are not replaced", 0.5
        )
        self.cluster.wait_until(self._has_intact_copies, timeout_s, "some replicas cannot be verified", 1.0)
        served = {
            each["key"]: each["value"]
            for each in map(json.loads, self._kvctl("export", "cold/").splitlines())
        }
        if served != self._cold:
            raise TargetError(f"{len(served.items() ^ self._cold.items())} cold keys are lost or wrong")
        for backup in self._backups:
            undone = self._kvctl("backup", "restore", str(backup), "--prefix", "cold/", "--yes", "-o", "json")
            if json.loads(undone)["same"] != COLD_KEYS:
                raise TargetError(f"{backup} differs from the cluster: {undone}")

    def _has_intact_copies(self) -> bool:
        rows = json.loads(self._kvctl("cluster", "verify", "-o", "json", codes=(0, 7)))["replicas"]
        if wrong := [row for row in rows if row["state"] in ("damaged", "differs")]:
            raise TargetError(f"the damage has spread: {wrong}")
        copies = min(3, len(self.cluster.names))
        return sum(row["state"] == "intact" for row in rows) == copies * len({row["shard"] for row in rows})

    def _kvctl(self, *arguments: str, given: str = "", codes: tuple[int, ...] = (0,)) -> str:
        endpoints = ",".join(self.cluster.client.values())
        command = [sys.executable, "-m", "kvstore.cli", "--endpoints", endpoints, *arguments]
        done = subprocess.run(command, cwd=PROJECT, input=given, capture_output=True, text=True, check=False)
        if done.returncode not in codes:
            raise TargetError(f"kvctl {' '.join(arguments)} exits {done.returncode}: {done.stderr}")
        return done.stdout


class WrongValue(FlipBits):
    """A cold key gets another value with a valid checksum on one node, which only a comparison finds."""

    kind = "wrong-value"

    def begin(self, now_s: float) -> Fault | None:
        if not self._is_repaired() or (name := self._any()) is None:
            return None
        # Confirm any fresh copy first: without two other witnesses, only an operator could decide.
        try:
            self._kvctl("cluster", "verify")
        except TargetError:
            return None
        key, fault = self.rng.choice(sorted(self._cold)), self._fault(now_s, name)
        self.cluster.kill(name)
        tablets = [each.parent for each in self._nodes.data[name].glob("**/tablets/*/CURRENT")]
        self._flipped = [(name, each) for each in tablets if reverse_value(each, self._cold[key].encode())]
        self.cluster.start(name)
        fault.effects = len(self._flipped)
        fault.proof = f"changed {key} in " + ", ".join(path.name for _, path in self._flipped)
        return fault

    def end(self, fault: Fault, now_s: float) -> None:
        fault.ended = now_s


def reverse_value(directory: Path, value: bytes) -> bool:
    """Reverses the value in each record of a closed tablet. Returns whether any has it."""
    with closing(rocksdict.Rdict(str(directory), rocksdict.Options(raw_mode=True))) as tablet:
        found = [(key, record) for key, record in tablet.items() if value in record]
        for key, record in found:
            tablet[key] = record.replace(value, value[::-1])
    return bool(found)


def flip(path: Path, offset: int, bit: int = 0) -> None:
    """Changes the file in place, as a disk would: its hard links and open descriptors see the change."""
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))
