"""Rejects YAML fields that have no value, such as a `target:` whose nested lines are all commented out.

Such a field must not count as left out, because its default often means "all" or "any". An explicit `null` is
intended, and is accepted.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from kvstore.base.config.errors import ConfigError
from kvstore.base.config.yaml_scalars import Schema
from kvstore.base.config.yaml_text import read_yaml

type Path = tuple[str | int, ...]


def check_blanks(
    content: str | bytes, file: str, schema: Schema, tree: Any, may_be_empty: Sequence[str]
) -> None:
    """Raise `ConfigError` for the first field of the file that has no value. `tree` is what `read_yaml` has
    returned for `content` and `schema`.

    `may_be_empty` has the paths where a blank is harmless. In them, `*` is any name, a list's elements have
    the path of the list, and a final `**` covers all that is below."""
    patterns = [each.split(".") for each in may_be_empty]
    # If the file has any null, read it again to tell blank values from the word `null`.
    if any(_nulls(tree, patterns, ())):
        for path in _nulls(read_yaml(content, file, schema, null=""), patterns, ()):
            dotted = "".join(f"[{each}]" if isinstance(each, int) else f".{each}" for each in path)
            problem = "has no value: give it one, or leave the field out to get its default"
            raise ConfigError(file, dotted.removeprefix("."), problem)


def _nulls(value: Any, patterns: list[list[str]], path: Path) -> Iterator[Path]:
    if ["**"] in patterns:
        return
    if value is None and [] not in patterns:
        yield path
    elif isinstance(value, dict):
        for name, each in value.items():
            inner = [pattern[1:] for pattern in patterns if pattern[:1] in (["*"], [name])]
            yield from _nulls(each, inner, (*path, str(name)))
    elif isinstance(value, list):
        for number, each in enumerate(value):
            if not isinstance(each, str | int):
                yield from _nulls(each, patterns, (*path, number))
