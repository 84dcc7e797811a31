"""The two commands of docs/examples/shop do what its README says."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.server.background import are_free, free_ports
from tests.support.pages import ROOT, SHELL, Session, blocks_of, broken_promise, commands_of, promises_of

pytestmark = pytest.mark.slow

SHOP = ROOT / "docs/examples/shop"
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("KV")} | {
    "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
    "PYTHONPATH": str(ROOT),
}


def test_one_command_starts_the_shop_and_ctrl_c_stops_it(tmp_path):
    shop, ports = shutil.copytree(SHOP, tmp_path / "shop"), free_ports(3)
    for name in ("README.md", "gateway.yaml", "start"):
        text = (shop / name).read_text()
        for usual, free in zip((8000, 8080, 8081), ports, strict=True):
            text = text.replace(f":{usual}", f":{free}").replace(f"--port {usual}", f"--port {free}")
        (shop / name).write_text(text)
    (block,) = blocks_of((shop / "README.md").read_text())
    command = ["kvctl", "demo", "--exec", "./start"]
    with subprocess.Popen(command, cwd=shop, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True) as demo:
        shell = Session(SHELL, tmp_path, ENVIRONMENT)
        try:
            shell.run(next(line for line in demo.stdout if line.startswith("export ")))
            for part in commands_of(block.text):
                printed = shell.run(part)
                assert broken_promise(promises_of(part), printed) is None, f"{part}prints {printed}"
        finally:
            shell.close()
            demo.send_signal(signal.SIGINT)
            demo.communicate()
    assert are_free(ports)


def test_one_command_tests_the_shop(tmp_path):
    # Name the plugin, so that the test does not depend on how this tree is installed.
    plugin = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "kvstore.testing.plugin"}
    shop = shutil.copytree(SHOP, tmp_path / "shop")
    done = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=shop, env=ENVIRONMENT | plugin, capture_output=True, text=True
    )
    assert " 5 passed" in done.stdout, done.stdout + done.stderr
    assert done.returncode == 0
