"""What tests share lives in helpers, so that a test file can be changed, or left uncollected, by itself."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
OURS = r"(?:(?:tests|chaos)\b|\.)[\w.]*"
IMPORT_OF_A_TEST = re.compile(
    r"^ *(?:from|import) (?=tests\b|chaos\b|\.)[\w.]*\.(test_\w+)"
    rf"|^ *from {OURS} import (?:\([^)]*?|.*?)\b(test_\w+)",
    re.MULTILINE,
)


def imported_tests(source):
    return [found[found.lastindex] for found in IMPORT_OF_A_TEST.finditer(source)]


@pytest.mark.slow
def test_no_file_imports_from_the_file_of_another_test():
    """A test may start a process that imports the test's own file."""
    found = [
        f"{path.relative_to(ROOT)} imports {name}"
        for folder in ("tests", "chaos")
        for path in (ROOT / folder).rglob("*.py")
        for name in imported_tests(path.read_text())
        if name != path.stem
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "from tests.unit.test_a import b",
        "    import tests.unit.test_a as a",
        "from .test_a import b",
        "from tests.unit import b, test_a",
        "from . import (\n    b,\n    test_a,\n)",
    ],
)
def test_every_form_of_import_is_seen(source):
    assert imported_tests(source) == ["test_a"]
