"""Runs the examples of a page of the manual."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.pages import (
    LANGUAGES,
    ROOT,
    Block,
    Session,
    blocks_of,
    broken_promise,
    commands_of,
    promises_of,
)


@dataclass(frozen=True)
class Demo:
    """`within` is the prefix that a command needs to reach the cluster."""

    endpoints: tuple[str, ...]
    within: tuple[str, ...]
    environment: dict[str, str]

    def localized(self, text: str) -> str:
        """The text of a page, with the demo's actual ports if they differ from the documented ports,
        and with the directories of a server below the working directory."""
        for number, endpoint in enumerate(self.endpoints):
            text = text.replace(f"{7401 + number}", endpoint.rpartition(":")[2])
        return text.replace(" /var/lib/kvstore", " var/lib/kvstore").replace(" /backups", " backups")


@contextmanager
def private_network() -> Iterator[tuple[str, ...]]:
    """A command prefix for a private network namespace, in which the pages' ports are free, and their
    machines 10.0.0.x are addresses of the loopback device."""
    if os.geteuid():
        yield ()
        return
    script = "ip link set lo up && ip address add 10.0.0.1/24 dev lo && echo up && exec cat"
    holder = subprocess.Popen(
        ["unshare", "--net", "sh", "-c", script],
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
        # An archiver or mirror that a page leaves running ends with the page's shell.
        "kvctl": f'case $1 in backup|mirror) tied="setpriv --pdeathsig KILL";; *) tied=;; esac\n'
        f'exec $tied "{sys.executable}" -m kvstore.cli "$@"',
        "kvstored": f'exec setpriv --pdeathsig KILL "{sys.executable}" -m kvstore.node "$@"',
        "python": f'exec "{sys.executable}" "$@"',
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


def follow(
    page: str, demo: Demo, tmp_path: Path, runner: str | None = None, times: int = 1, part: str | None = None
) -> None:
    """Run the page's blocks that are not exempt, and those that it leaves to the test file `runner`.
    Each runs `times` times in a row. With `part`, only the blocks of that part run."""
    blocks = [each for each in blocks_of((ROOT / page).read_text()) if part in (None, each.part)]
    assert blocks, f"{page} has no part {part}"
    sessions = {
        language: Session(command, tmp_path, demo.environment, demo.within)
        for language, command in LANGUAGES.items()
    }
    try:
        sessions["sh"].run((ROOT / "tests/support/pages.sh").read_text())
        for block in blocks:
            if block.is_exempt and block.notes.get("run by", "") != runner:
                continue
            if "given" in block.notes:
                sessions["sh"].run(demo.localized(block.notes["given"]))
            if "file" in block.notes:
                (tmp_path / block.notes["file"]).write_text(demo.localized(block.text))
            elif block.is_runnable:
                for _ in range(times):
                    run(block, sessions[block.language], demo, f"{page}:{block.line}")
    finally:
        for session in sessions.values():
            session.close()


def run(block: Block, session: Session, demo: Demo, place: str) -> None:
    output = ""
    for part in commands_of(block.text) if block.language == "sh" else [block.text]:
        command = f"{part.rstrip()} 2>>background.log &" if "in the background" in block.notes else part
        printed = session.run(demo.localized(command))
        broken = broken_promise(promises_of(part), printed)
        assert broken is None, f"{place} promises {broken}\nof {part}\nand prints {printed}"
        output += f"{printed}\n"  # As on a terminal, where kvctl ends a value with a newline.
    broken = broken_promise(block.follows.splitlines(), output)
    assert broken is None, f"{place} promises {broken}\nand prints {output}"
