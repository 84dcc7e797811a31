"""Flipped bits in the files of real nodes: what kvctl says, and what it saves."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.faults.rot import flip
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
    with LocalCluster(tmp_path, nodes=1, shards=1) as cluster:
        cluster.start()
        cluster.wait_until_served(120)
        lines = "\n".join(json.dumps({"key": key, "value": value}) for key, value in values.items())
        assert kvctl("import", "-", given=lines).returncode == 0
        assert kvctl("cluster", "verify").returncode == 0
        assert kvctl("cluster", "verify", "7").returncode == 2
        (table,) = cluster.data["n1"].glob("tablets/0-*/*.sst")
        tablet, offset = table.parent, table.read_bytes().rindex(values["key250"][:20].encode())
        flip(table, offset)
        verified, doctor = kvctl("cluster", "verify"), kvctl("doctor")
        assert (verified.returncode, doctor.returncode) == (7, 7)
        assert str(table) in verified.stdout
        assert "damaged tablets" in doctor.stdout
        assert cluster.metrics("n1")["kv_tablet_damaged"] == 1
        values["key001"] = "only in the log"
        assert kvctl("put", "key001", values["key001"]).returncode == 0
        cluster.kill("n1")

        found, warnings = export(7)
        after, before = re.search(r"lost: the keys after '(\w+)' and before '(\w+)'", warnings).groups()
        assert found == {key: value for key, value in values.items() if not after < key < before}
        assert 485 < len(found) < 500
        flip(table, offset)
        (tablet / "CURRENT").unlink()
        assert export(0) == (values, "")
        flip(next(tablet.glob("MANIFEST-*")), 20)
        assert export(7)[0] == values
