"""Flipped bits in the files of real nodes: what kvctl says, and what it saves."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.faults.rot import flip, reverse_value
from chaos.targets.local import LocalCluster

pytestmark = pytest.mark.slow


def test_a_damaged_last_copy_is_reported_and_its_readable_keys_are_exported(tmp_path: Path) -> None:
    def kvctl(*arguments: str, given: str = "") -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "kvstore.cli", "--endpoints", cluster.client["n1"], *arguments]
        return subprocess.run(command, input=given, capture_output=True, text=True, check=False)

    def export(code: int) -> tuple[dict[str, str], str]:
        before = {each: each.read_bytes() for each in tablet.iterdir()}
        done = kvctl("quarantine", "export", str(cluster.data["n1"]), "0")
        assert done.returncode == code, done.stderr
        assert {each: each.read_bytes() for each in tablet.iterdir()} == before
        return {each["key"]: each["value"] for each in map(json.loads, done.stdout.splitlines())}, done.stderr

    values = {f"key{number:03}": os.urandom(200).hex() for number in range(500)}
    with LocalCluster(tmp_path, 1, 1, {"storage": {"wal_segment_bytes": 65536}}) as cluster:
        cluster.start()
        cluster.wait_until_served(120)
        lines = "\n".join(json.dumps({"key": key, "value": value}) for key, value in values.items())
        assert kvctl("import", "-", given=lines).returncode == 0
        # While the log is complete, an export would not need the tablet.
        assert kvctl("cluster", "reclaim", "--keep-history").returncode == 0
        assert kvctl("cluster", "verify").returncode == 0
        assert kvctl("cluster", "verify", "7").returncode == 2
        assert kvctl("put", "key002", values["key002"]).returncode == 0
        table = max(cluster.data["n1"].glob("tablets/0-*/*.sst"), key=lambda each: each.stat().st_size)
        tablet, offset = table.parent, table.read_bytes().rindex(values["key250"][:20].encode())
        flip(table, offset)
        verified, doctor = kvctl("cluster", "verify"), kvctl("doctor")
        assert (verified.returncode, doctor.returncode) == (7, 7)
        assert str(table) in verified.stdout
        assert "damaged tablets" in doctor.stdout
        assert cluster.metrics("n1")["kv_tablet_damaged"] == 1
        first_value, values["key001"] = values["key001"][:20].encode(), "only in the log"
        assert kvctl("put", "key001", values["key001"]).returncode == 0
        cluster.kill("n1")

        found, warnings = export(7)
        after, before = re.search(r"lost: the keys after '(\w+)' and before '(\w+)'", warnings).groups()
        assert found == {key: value for key, value in values.items() if not after < key < before}
        assert 485 < len(found) < 500
        flip(table, offset)
        flip(table, offset := table.read_bytes().rindex(first_value))
        found, warnings = export(7)
        assert (found["key001"], "doubtful: 'key001'" in warnings) == ("only in the log", True)
        flip(table, offset)
        (tablet / "CURRENT").unlink()
        assert export(0) == (values, "")
        newest = max(tablet.glob("*.sst"))
        newest.rename(tmp_path / "away")
        assert export(7)[0].keys() == values.keys()
        (tmp_path / "away").rename(newest)
        flip(next(tablet.glob("MANIFEST-*")), 20)
        assert export(7)[0] == values
        tablet.rename(tmp_path / "gone")
        gone = kvctl("quarantine", "export", str(cluster.data["n1"]), "0")
        assert (gone.returncode, "is gone" in gone.stderr) == (7, True)


def test_a_voter_catches_up_during_a_dispute_and_kvctl_decides_it(tmp_path: Path) -> None:
    def kvctl(*arguments: str, code: int = 0, node: str = "n2") -> str:
        command = [sys.executable, "-m", "kvstore.cli", "--endpoints", cluster.client[node], *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def is_repaired() -> bool:
        return not any(cluster.data["n3"].glob("tablets/0-1-*"))

    with LocalCluster(tmp_path, 3, 1, {"placement": {"moves_max": 0}}) as cluster:
        cluster.start()
        cluster.wait_until_served(120)
        kvctl("put", "balance", "1000777")
        kvctl("cluster", "verify", "0")
        kvctl("cluster", "reclaim", "--keep-history")
        cluster.stop("n1")
        assert reverse_value(next(cluster.data["n1"].glob("tablets/0-*")), b"1000777")
        cluster.start("n1")
        cluster.wait_until_served(120)
        kvctl("shard", "transfer", "0", "--to", "n1")
        cluster.stop("n3")
        kvctl("put", "later", "1")
        kvctl("cluster", "verify", "0", code=7)
        kvctl("cluster", "reclaim", "--keep-history", code=7)
        cluster.start("n3")
        cluster.wait_until(lambda: "shard=0 installed snapshot" in cluster.log("n3"), 120, "n3 stays behind")
        [aside] = cluster.data["n3"].glob("aside/*")
        assert "1000777" in kvctl("aside", "export", str(cluster.data["n3"]), aside.name)
        assert "--trust NODE" in kvctl("doctor", code=7)
        assert cluster.metrics("n2")["kv_tablet_disputed"] == 1

        kvctl("cluster", "verify", "--trust", "n2", code=2)
        assert "kvctl shard rebuild 0 n1" in kvctl("cluster", "verify", "0", "--trust", "n2", code=7)
        kvctl("shard", "rebuild", "0", "n1")
        cluster.wait_until(is_repaired, 120, "n3 is not rebuilt")
        kvctl("cluster", "verify")
        assert "1000777" in kvctl("get", "balance", node="n1")
