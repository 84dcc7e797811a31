"""The type of the option `--shards`."""

from typing import Any

import click

SHARDS_MAX = 4096


class ShardCount(click.ParamType):  # type: ignore[type-arg]  # generic from click 8.4 on
    name = "N|auto"

    def get_metavar(self, *_: Any, **__: Any) -> str:
        return self.name

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | str:
        if value == "auto":
            return "auto"
        count = int(value) if str(value).isdecimal() and len(str(value)) < 10 else 0
        if not 1 <= count <= SHARDS_MAX or count & (count - 1):
            self.fail(f"expected a power of two up to {SHARDS_MAX}, or auto, found {value!r}", param, ctx)
        return count


SHARD_COUNT = ShardCount()
