"""Runs the code blocks of the documentation in order, and compares their output with the page.

The expected output (a "promise") is a comment that begins like a value (`# {"revision":1}`), or the following
block if that has no language. In a promise, `…` matches any text, and a number that the store assigns
(`ITS_OWN`) matches any number. Any run of spaces matches any other. Comments before a block say how it is
run: `docs/internals/testing.md` lists them.
"""

import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

ROOT = Path(__file__).parents[2]
ITS_OWN = re.compile(r'("(?:(?:create_)?revision|fence|shard|remaining_ms)":) ?\d+')
PAGES = sorted([*(ROOT / "docs").rglob("*.md"), *ROOT.glob(".github/*.md"), ROOT / "README.md"])
_FENCE = re.compile(r"^((?: *<!--[^\n]*-->\n)*)( *)```([^\n]*)\n(.*?)^\2```$", re.MULTILINE | re.DOTALL)
_NOTE = re.compile(r"<!-- (?:(file|given|not run|run by|afresh):? (.+)|(in the background)) -->")
_PAGE_RUN_BY = re.compile(r"<!-- page run by (.+) -->")
_PROMISE = re.compile(r'(?:^|\s)# ([{\["].*)$')

SHELL = ("bash", "-eu", "-c", r'while read -r -u "$0" block; do source "$block"; printf "\0"; done')
PYTHON = (sys.executable, "-m", "tests.support.python_session")
LANGUAGES = {"sh": SHELL, "python": PYTHON}


@dataclass(frozen=True)
class Block:
    """A code block. `follows` is the text of the next block, if that is adjacent and has no language.
    `notes` are the comments before the block, by their kind. `part` is the name in the last `afresh`
    comment up to this block."""

    line: int
    language: str
    text: str
    notes: Mapping[str, str]
    follows: str = ""
    part: str = "first"

    @property
    def is_exempt(self) -> bool:
        """Whether the page says that another test runs the block, or why none does."""
        return "not run" in self.notes or "run by" in self.notes

    @property
    def is_runnable(self) -> bool:
        return self.language in LANGUAGES or "file" in self.notes


def blocks_of(page: str) -> list[Block]:
    """The page's code blocks in order, except those that show the output of the block before them."""
    found: list[Block] = []
    inherited = {"run by": runner[1]} if (runner := _PAGE_RUN_BY.match(page)) else {}
    end, part = -1, Block.part
    for match in _FENCE.finditer(page):
        comments, indent, language, text = match.groups()
        text = re.sub(f"^{indent}", "", text, flags=re.MULTILINE)
        is_adjacent = bool(found) and not found[-1].follows and not page[end : match.start()].strip()
        if is_adjacent and not language and not comments:
            found[-1] = replace(found[-1], follows=text)
        else:
            notes = {kind or flag: rest for kind, rest, flag in _NOTE.findall(comments)}
            part = notes.pop("afresh", part)
            line = page.count("\n", 0, match.start(2)) + 1
            found.append(Block(line, language, text, inherited | notes, part=part))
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
        parts = _comparable(promise).split("…")
        wanted = re.compile(".*".join(map(re.escape, parts)))
        if not any(wanted.fullmatch(_comparable(line)) for line in lines):
            return promise
    return None


def _comparable(line: str) -> str:
    return ITS_OWN.sub(r"\1N", " ".join(line.split()))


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
