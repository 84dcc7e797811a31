"""mypy accepts the manual's Python examples. The blocks of a page count as one program."""

import subprocess
import sys

import pytest

from tests.support.pages import PAGES, ROOT, blocks_of

OPTIONS = (
    *("--config-file=", "--follow-imports=silent", "--ignore-missing-imports", "--check-untyped-defs"),
    "--allow-redefinition",
    # A page is a session: it awaits at the top level, uses names again, and reads keys that it has written.
    *(f"--disable-error-code={each}" for each in ("top-level-await", "no-redef", "var-annotated")),
    "--no-strict-optional",
    "--disable-error-code=method-assign",  # Flask's way to add a middleware
)


def program_of(page):
    """Each line keeps the number that it has in the page."""
    program = ""
    for block in blocks_of(page.read_text()):
        if block.language == "python" and "not run" not in block.notes:
            program += "\n" * (block.line - program.count("\n")) + block.text
    return program


@pytest.mark.slow
def test_mypy_accepts_the_examples(tmp_path):
    for page in PAGES:
        if program := program_of(page):
            (tmp_path / f"page_{page.parent.name}_{page.stem}.py").write_text(program)
    command = [sys.executable, "-m", "mypy", *OPTIONS, "--cache-dir=.mypy_cache/pages", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
