"""Prints the lowest allowed version of each package that the tests need, as requirements for pip."""

import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

PYPROJECT = Path(__file__).resolve().parent.parent / "pyproject.toml"
BOUNDED = re.compile(r"(?P<name>[\w.-]+)(\[.*\])?>=(?P<lowest>[\w.]+)[^;]*(?P<marker>;.*)?")
LINTERS = ("import-linter", "ruff")
"""Left out: no test needs the linters, and they would raise the versions of their dependencies."""
REDIS_PROGRAMS = ("Flask-Caching", "Flask-Session", "celery", "django-redis", "rq")
"""Left out likewise: no unit test needs them."""


def main() -> int:
    project = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))["project"]
    print("\n".join(requirements(project)))
    return 0


def requirements(project: dict[str, Any]) -> Iterator[str]:
    extras = [
        each
        for name, listed in project["optional-dependencies"].items()
        if name not in ("bench", "docs")
        for each in listed
    ]
    for requirement in [*project["dependencies"], *extras]:
        bounded = BOUNDED.fullmatch(requirement)
        if bounded is None:
            raise SystemExit(f"pyproject.toml: {requirement!r} has no lower bound, as in 'name>=1.2'")
        if bounded["name"] not in LINTERS + REDIS_PROGRAMS:
            yield f"{bounded['name']}=={bounded['lowest']}{bounded['marker'] or ''}"


if __name__ == "__main__":
    sys.exit(main())
