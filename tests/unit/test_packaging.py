"""The declared dependencies match the package's imports, and the service file matches the settings."""

import ast
import configparser
import re
import shutil
import subprocess
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from kvstore.base.config.settings import Limits, Timeouts

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
UNIT = ROOT / "deploy" / "kvstore.service"


def plain(name: str) -> str:
    return re.split(r"[><=;\[ ]", name)[0].lower().replace("_", "-")


def imported() -> set[str]:
    """The distributions that the package's code imports by name."""
    modules = set()
    for path in (ROOT / "kvstore").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                modules |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                modules.add(node.module.partition(".")[0])
    known = packages_distributions()
    return {plain(known[module][0]) for module in modules - set(sys.stdlib_module_names) - {"kvstore"}}


@pytest.mark.slow
def test_every_dependency_is_used_and_every_import_is_a_dependency() -> None:
    extras = {plain(each) for extra in PROJECT["optional-dependencies"].values() for each in extra}
    assert {plain(each) for each in PROJECT["dependencies"]} == imported() - extras


def service() -> dict[str, str]:
    parser = configparser.ConfigParser(strict=False, interpolation=None)
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read_string(UNIT.read_text())
    return dict(parser["Service"])


@pytest.mark.parametrize("name", ["kvstore.service", "kvstore-archive.service"])
def test_kvctl_init_has_a_copy_of_the_unit(name: str) -> None:
    assert (ROOT / "kvstore/cli/cluster/folder_files" / name).read_text() == (UNIT.parent / name).read_text()


def test_the_service_has_time_to_stop_and_files_for_all_connections() -> None:
    assert int(service()["TimeoutStopSec"].removesuffix("s")) >= 2 * Timeouts().stop_s
    assert int(service()["LimitNOFILE"]) >= 2 * Limits().connections_max


def test_the_service_waits_for_the_report_of_any_core_without_a_time_limit() -> None:
    assert {
        "Type": "notify",
        "NotifyAccess": "all",
        "TimeoutStartSec": "infinity",
    }.items() < service().items()


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_understands_the_service_and_finds_it_confined(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/kvstore/bin/kvstored", sys.executable))
    for command in (["verify"], ["security", "--offline=yes", "--threshold=20"]):
        done = subprocess.run(
            ["systemd-analyze", *command, str(unit)], capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert command != ["verify"] or not done.stderr


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_understands_the_units_of_backups(tmp_path: Path) -> None:
    for unit in UNIT.parent.glob("kvstore-*"):
        (tmp_path / unit.name).write_text(unit.read_text().replace("/opt/kvstore/bin/kvctl", sys.executable))
    command = [
        "systemd-analyze",
        "verify",
        *(str(tmp_path / f"kvstore-backup.{end}") for end in ("timer", "service")),
        str(tmp_path / "kvstore-archive.service"),
        str(tmp_path / "kvstore-mirror.service"),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("unit", sorted(UNIT.parent.glob("*.service")), ids=lambda unit: unit.name)
def test_a_unit_starts_after_the_clock_is_set_but_pulls_in_no_wait_for_that(unit: Path) -> None:
    lines = [line for line in unit.read_text().splitlines() if "time-sync" in line or "-wait" in line]
    assert [line.partition("=")[0] for line in lines] == ["After"]
