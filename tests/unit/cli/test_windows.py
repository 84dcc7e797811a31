"""The workflow also runs this file on real Windows. Elsewhere Windows is emulated."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import tests.support.as_on_windows
import importlib, pkgutil, click.testing, kvstore
from kvstore.cli.main import cli

for package in ("backup", "cli", "client", "testing"):
    for each in pkgutil.walk_packages([f"{kvstore.__path__[0]}/{package}"], f"kvstore.{package}."):
        if not each.name.endswith("__main__"):
            importlib.import_module(each.name)
for line in ("demo", "backup create b", "wal", "auth reset --data .", "lock a -- b", "watch a --exec b"):
    done = click.testing.CliRunner().invoke(cli, line)
    assert done.exit_code == 1, line
    print(done.output, end="")
for module in ("kvstore.server.main", "kvstore.gateway.__main__"):
    try:
        importlib.import_module(module).main([])
    except SystemExit as end:
        print(end)
"""


def test_all_of_kvctl_loads_and_what_needs_unix_says_so_in_one_line():
    command = [sys.executable, "-c", PROGRAM]
    lines = subprocess.check_output(command, cwd=Path(__file__).parents[3], text=True).splitlines()
    assert [line.endswith("does not run on Windows: use WSL or Docker") for line in lines] == [True] * 8
