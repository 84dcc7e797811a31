"""The type of an argument that names a directory of this machine."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import click

_ELSEWHERE = re.compile(r"[A-Za-z][\w+.-]+:/|[\w.-]+@[\w.-]+:|~|-?\Z")
"""A URL, a place as scp takes it, a home directory that no shell has expanded, a stream, or nothing."""


class LocalDirectory(click.Path):
    """Refuses what other programs take for another place, and would silently become a directory here.

    With `is_written` false, a directory of such a name is accepted if it exists."""

    def __init__(self, *, is_written: bool) -> None:
        super().__init__(file_okay=False, path_type=Path)
        self._is_written = is_written

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if _ELSEWHERE.match(str(value)) and (self._is_written or not Path(value).is_dir()):
            self.fail(
                "expected a local directory, not a URL, another host, an unexpanded ~, - or an empty name. "
                "If a directory really has such a name, put ./ before it.",
                param,
                ctx,
            )
        return super().convert(value, param, ctx)
