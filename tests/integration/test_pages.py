"""Every code block in the user documentation works unchanged, run in reading order against one `kvctl demo`.

The output of each block is compared with the output that the page shows.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.pages import (
    PYTHON,
    ROOT,
    SHELL,
    Block,
    Session,
    blocks_of,
    broken_promise,
    commands_of,
    promises_of,
)

PAGES = (
    "README.md",
    "docs/reference/http.md",
    "docs/reference/client.md",
    "docs/reference/cache.md",
    "docs/reference/experiments.md",
    "docs/reference/kvctl.md",
    "docs/guides/limited_apps.md",
    "docs/reference/gateway.md",
    "docs/reference/gateway_callers.md",
)
LANGUAGES = {"sh": SHELL, "python": PYTHON}
LEFT_OUT = {
    "pip install": "installs this environment",
    "pytest": "is what runs now",
    "kvstored --join": "runs until it is stopped",
    "tests.bench": "measures, for minutes",
    "kvgateway --config": "runs until it is stopped",
}
"""Maps a text to the reason why blocks that contain it are not run."""


@dataclass(frozen=True)
class Demo:
    """`within` is the prefix that a command needs to reach the cluster."""

    endpoints: tuple[str, ...]
    within: tuple[str, ...]
    environment: dict[str, str]

    def localized(self, text: str) -> str:
        """The text of a page, with the demo's actual ports if they differ from the documented ports."""
        for number, endpoint in enumerate(self.endpoints):
            text = text.replace(f"{7401 + number}", endpoint.rpartition(":")[2])
        return text


@pytest.fixture(scope="module")
def own_network() -> Iterator[tuple[str, ...]]:
    with private_network() as within:
        yield within


@contextmanager
def private_network() -> Iterator[tuple[str, ...]]:
    """A command prefix for a private network namespace, in which the ports of the pages are free."""
    if os.geteuid():
        yield ()
        return
    holder = subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "ip link set lo up && echo up && exec cat"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    with holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"up\n"
        yield ("nsenter", f"--net=/proc/{holder.pid}/ns/net")
        holder.kill()


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The variables of a shell that finds the programs of the pages."""
    home = tmp_path_factory.mktemp("home")
    curl = shutil.which("curl")
    assert curl, "the pages use curl"
    # A stream that curl ends after the time given with -m counts as a success.
    programs = {
        "kvctl": f'exec "{sys.executable}" -m kvstore.cli "$@"',
        "kvstored": f'exec setpriv --pdeathsig KILL "{sys.executable}" -m kvstore.node "$@"',
        "curl": f'"{curl}" "$@" || test $? -eq 28',
    }
    for name, script in programs.items():
        (home / name).write_text(f"#!/bin/sh\n{script}\n")
        (home / name).chmod(0o755)
    # An HTTP error status fails the command, and with it the block.
    (home / ".curlrc").write_text("silent\nshow-error\nfail-with-body\n")
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith("KVCTL_")},
        "HOME": str(home),
        "PATH": f"{home}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
    }


@pytest.fixture(scope="module")
def demo(own_network: tuple[str, ...], environment: dict[str, str]) -> Iterator[Demo]:
    command = [*own_network, "kvctl", "demo", "--wait", "120s"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        export_line = next(
            (line for line in process.stdout if line.startswith("export KVCTL_ENDPOINTS=")), ""
        )
        assert export_line, "kvctl demo ended"
        endpoints = export_line.strip().partition("=")[2]
        yield Demo(tuple(endpoints.split(",")), own_network, environment | {"KVCTL_ENDPOINTS": endpoints})
        process.terminate()


def is_run(block: Block) -> bool:
    return block.language in LANGUAGES and not any(sign in block.text for sign in LEFT_OUT)


@pytest.mark.parametrize("page", PAGES)
def test_every_block_of_the_page_does_what_the_page_says(demo: Demo, page: str, tmp_path: Path) -> None:
    follow(page, demo, tmp_path, is_run)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a network in which the page's ports are free")
def test_one_node_grows_as_its_page_says(environment: dict[str, str], tmp_path: Path) -> None:
    with private_network() as within:
        follow("docs/operations/growth.md", Demo((), within, environment), tmp_path, lambda block: True)
    assert "has no effect" not in "".join(each.read_text() for each in tmp_path.glob("n?.log"))


def follow(page: str, demo: Demo, tmp_path: Path, is_run: Callable[[Block], bool]) -> None:
    sessions = {
        language: Session(command, tmp_path, demo.environment, demo.within)
        for language, command in LANGUAGES.items()
    }
    try:
        for block in filter(is_run, blocks_of((ROOT / page).read_text())):
            output = ""
            for part in commands_of(block.text) if block.language == "sh" else [block.text]:
                printed = sessions[block.language].run(demo.localized(part))
                broken = broken_promise(promises_of(part), printed)
                assert broken is None, (
                    f"{page}:{block.line} promises {broken}\nof {part}\nand prints {printed}"
                )
                output += printed
            broken = broken_promise(block.follows.splitlines(), output)
            assert broken is None, f"{page}:{block.line} promises {broken}\nand prints {output}"
    finally:
        for session in sessions.values():
            session.close()
