"""Finds notes to oneself that were left in the code, which no linter checks.

Prints `path:line: problem` for every finding, and exits with 1 if there is any.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CHECKED = ("kvstore", "chaos", "tests", ".ci")
LEFTOVER = re.compile(r"\b(FIX" + r"ME|XX" + r"X)\b")
UNOWNED_NOTE = re.compile(r"\bTO" + r"DO\b(?!\s*\(?(?:issue\s*)?#\d+)")


def main() -> int:
    findings = [
        finding
        for folder in CHECKED
        for path in sorted((ROOT / folder).rglob("*.py"))
        for finding in check(path.relative_to(ROOT), path.read_text(encoding="utf-8"))
    ]
    for finding in findings:
        print(finding)
    print(f"tidy: {len(findings)} findings" if findings else "tidy: clean")
    return 1 if findings else 0


def check(path: Path, text: str) -> Iterator[str]:
    for number, line in enumerate(text.splitlines(), 1):
        if LEFTOVER.search(line):
            yield f"{path}:{number}: leftover note: repair it now"
        if UNOWNED_NOTE.search(line):
            yield f"{path}:{number}: note without an issue number, as in #12"


if __name__ == "__main__":
    sys.exit(main())
