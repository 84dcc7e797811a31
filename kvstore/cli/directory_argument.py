"""The click type of an argument that names a local directory."""

import re
from pathlib import Path
from typing import Any

import click

_NOT_LOCAL = re.compile(r"[A-Za-z][\w+.-]+:/|[\w.-]+@[\w.-]+:|~|-?\Z")
"""Matches a URL, an scp address, an unexpanded `~`, "-" and the empty string."""


class LocalDirectory(click.Path):
    """A path to a local directory. Rejects names like `s3://bucket`, for which a local directory of that name
    would otherwise be created silently.

    If the directory is only read (`is_written` is false), such a name is accepted when the directory exists.
    """

    def __init__(self, *, is_written: bool, may_be_file: bool = False) -> None:
        super().__init__(file_okay=may_be_file, path_type=Path)
        self._is_written = is_written

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if _NOT_LOCAL.match(str(value)) and (self._is_written or not (value and Path(value).exists())):
            self.fail(
                "expected a local directory, not a URL, another host, an unexpanded ~, - or an empty name. "
                "If a directory really has such a name, put ./ before it.",
                param,
                ctx,
            )
        return super().convert(value, param, ctx)
