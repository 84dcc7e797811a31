"""Rejects YAML fields that have no value, as `target:` has once its lines are commented out.

Such a field must not count as left out, because its default often means "all" or "any". A `null` that is
spelled out is meant, and passes.
"""

from collections.abc import Sequence
from typing import Any

from kvstore.base.config.errors import ConfigError
from kvstore.base.config.yaml_scalars import Schema
from kvstore.base.config.yaml_text import read_yaml


def check_blanks(
    content: str | bytes, file: str, schema: Schema, tree: Any, may_be_empty: Sequence[str]
) -> None:
    """Raise `ConfigError` for the first field of the file that has no value. `tree` is what `read_yaml` has
    returned for `content` and `schema`.

    `may_be_empty` has the paths where a blank is harmless. In them, `*` is any name, a list's elements have
    the path of the list, and a final `**` covers all that is below."""
    patterns = [each.split(".") for each in may_be_empty]
    # Only a file that has a null at all is read again, to tell blanks from the word.
    if _first_null(tree, patterns) and (
        path := _first_null(read_yaml(content, file, schema, null=""), patterns)
    ):
        problem = "has no value: give it one, or leave the field out to get its default"
        raise ConfigError(file, path.removeprefix("."), problem)


def _first_null(value: Any, patterns: list[list[str]]) -> str | None:
    if value is None or ["**"] in patterns:
        return None if [] in patterns or ["**"] in patterns else ""
    if isinstance(value, dict):
        for name, each in value.items():
            inner = [pattern[1:] for pattern in patterns if pattern[:1] in (["*"], [name])]
            if (rest := _first_null(each, inner)) is not None:
                return f".{name}{rest}"
    elif isinstance(value, list):
        for number, each in enumerate(value):
            if not isinstance(each, str | int) and (rest := _first_null(each, patterns)) is not None:
                return f"[{number}]{rest}"
    return None
