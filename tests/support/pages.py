"""Runs the code blocks of the documentation in order, and compares their output with the page.

The expected output (a "promise") is a comment that begins like a value (`# {"revision":1}`), or the following
block if that has no language. In a promise, `…` matches any text, and a number that the store assigns
(`ITS_OWN`) matches any number.
"""

from __future__ import annotations

import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
ITS_OWN = re.compile(r'("(?:(?:create_)?revision|fence|shard|remaining_ms)":) ?\d+')
_FENCE = re.compile(r"^( *)```([^\n]*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
_PROMISE = re.compile(r'(?:^|\s)# ([{\["].*)$')

SHELL = ("bash", "-eu", "-c", r'while read -r -u "$0" block; do source "$block"; printf "\0"; done')
PYTHON = (sys.executable, "-m", "tests.support.python_session")


@dataclass(frozen=True)
class Block:
    """A code block. `follows` is the text of the next block, if that is adjacent and has no language."""

    line: int
    language: str
    text: str
    follows: str = ""


def blocks_of(page: str) -> list[Block]:
    """The page's code blocks that have a language, in order."""
    found: list[Block] = []
    end = -1
    for match in _FENCE.finditer(page):
        indent, language, text = match.groups()
        text = re.sub(f"^{indent}", "", text, flags=re.MULTILINE)
        if language:
            found.append(Block(page.count("\n", 0, match.start()) + 1, language, text))
        elif found and not page[end : match.start()].strip():
            last = found.pop()
            found.append(Block(last.line, last.language, last.text, text))
        end = match.end()
    return found


def commands_of(script: str) -> Iterator[str]:
    """Split a shell script into commands as bash would, each with the comments that follow it."""
    gathered = ""
    lines = script.splitlines(keepends=True)
    for number, line in enumerate(lines):
        gathered += line
        following = lines[number + 1] if number + 1 < len(lines) else ""
        if _is_whole(gathered) and not following.startswith("#"):
            yield gathered
            gathered = ""
    assert not gathered.strip(), f"no whole command: {gathered}"


def _is_whole(script: str) -> bool:
    done = subprocess.run(["bash", "-n"], input=script, capture_output=True, text=True, check=False)
    # For an unterminated here-document, bash only prints a warning.
    return done.returncode == 0 and not done.stderr


def promises_of(text: str) -> list[str]:
    """The expected output lines that the comments of a text state."""
    return [found[1] for line in text.splitlines() if (found := _PROMISE.search(line))]


def broken_promise(promises: Sequence[str], output: str) -> str | None:
    """The first promise that the output does not match, or None. Promises must match in order."""
    lines = iter(output.splitlines())
    for promise in promises:
        parts = ITS_OWN.sub(r"\1N", promise.strip()).split("…")
        wanted = re.compile(".*".join(map(re.escape, parts)))
        if not any(wanted.fullmatch(ITS_OWN.sub(r"\1N", line.strip())) for line in lines):
            return promise
    return None


class Session:
    """An interpreter (`SHELL` or `PYTHON`) that runs one piece of code after the other."""

    def __init__(
        self,
        command: Sequence[str],
        directory: Path,
        environment: Mapping[str, str],
        within: Sequence[str] = (),
    ) -> None:
        self._directory = directory
        reading, self._asking = os.pipe()
        self._errors = (directory / f"errors-{reading}").open("w+b")
        self._process = subprocess.Popen(
            [*within, *command, str(reading)],
            cwd=directory,
            env={**environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            pass_fds=[reading],
        )
        os.close(reading)

    def run(self, text: str, limit_s: float = 60.0) -> str:
        """Return the code's output. If it fails or times out, end the session and raise AssertionError."""
        place = self._directory / "block"
        place.write_text(text)
        self._errors.seek(0)
        self._errors.truncate()
        os.write(self._asking, f"{place}\n".encode())
        printed, deadline = b"", time.monotonic() + limit_s
        assert self._process.stdout is not None
        while not printed.endswith(b"\0"):
            wait_s = max(0.0, deadline - time.monotonic())
            is_readable, _, _ = select.select([self._process.stdout], [], [], wait_s)
            piece = os.read(self._process.stdout.fileno(), 1 << 16) if is_readable else b""
            if not piece:
                self._errors.seek(0)
                transcript = (printed + self._errors.read()).decode(errors="replace")
                raise AssertionError(f"{'fails' if is_readable else 'does not end'}:\n{text}\n{transcript}")
            printed += piece
        return printed[:-1].decode(errors="replace")

    def close(self) -> None:
        os.close(self._asking)
        self._process.kill()
        self._process.wait()
        self._errors.close()
        assert self._process.stdout is not None
        self._process.stdout.close()


def yaml_under(page: str, heading: str) -> str:
    """The first YAML block after a heading of a page in `docs/`."""
    _, rest = (ROOT / "docs" / page).read_text().split(f"# {heading}\n")
    return next(block.text for block in blocks_of(rest) if block.language == "yaml")
