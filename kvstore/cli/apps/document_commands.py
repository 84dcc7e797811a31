"""apply, ls, get and rm, for `limit` and every other group of commands over documents by name."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote

from kvstore.cli import exit_codes, output
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.keys.kv import value_of
from kvstore.errors import KvError, NotFound

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.config.yaml_scalars import Schema

Document = Mapping[str, Any]


class Documents(NamedTuple):
    """`parse` takes documents by name as people write them, and gives them as they will be stored."""

    route: str
    kind: str
    """What one of them is called."""
    kinds: str
    """Names the list of them in answers."""
    parse: Callable[[Any], Mapping[str, Document]]
    schema: Callable[[], Schema] = dict
    """Says where one document has text."""
    ordered: tuple[str, ...] = ()
    """Fields with names whose order matters."""

    def apply(self, settings: Settings, file: str, *, is_dry: bool) -> None:
        """Write all documents of a YAML file that differ from what is there, and show how."""
        from kvstore.config.errors import ConfigError
        from kvstore.config.yaml_text import read_yaml

        content = value_of(file if file == "-" else f"@{file}")
        try:
            wanted = self.parse(read_yaml(content, file, {"*": self.schema()}, output.warn))
        except ConfigError as error:
            raise Failure(str(error), exit_codes.USAGE) from error
        rows: list[dict[str, Any]] = []
        with settings.client() as client:
            held = client.fetch("GET", self.route)[self.kinds]
            for name, document in wanted.items():
                change, difference = self._compared(held.get(name), document)
                if change != "same" and not is_dry:
                    try:
                        client.fetch("PUT", self.path(name), document)
                    except KvError as error:
                        if rows:
                            self._show_changes(settings, rows)
                        error.detail = f"{self.kind} {name}: {error.detail}"
                        raise
                rows.append({self.kind: name, "change": change, "difference": difference})
        self._show_changes(settings, rows)
        if is_dry:
            output.hint("nothing was written", is_quiet=settings.is_quiet)

    def _compared(self, held: Document | None, wanted: Document) -> tuple[str, dict[str, list[Any]]]:
        """Whether a document is new, changed or the same, and its differing fields before and after."""
        before, difference = held or {}, {}
        for name in {**before, **wanted}:
            was, will_be = before.get(name), wanted.get(name)
            if _exact(was) != _exact(will_be) or (name in self.ordered and _is_reordered(was, will_be)):
                difference[name] = [was, will_be]
        if held is None:
            return "new", difference
        return "changed" if difference else "same", difference

    def _show_changes(self, settings: Settings, rows: list[dict[str, Any]]) -> None:
        if settings.form() == "table":
            rows = [
                {
                    **row,
                    "difference": [self._written(name, *both) for name, both in row["difference"].items()],
                }
                for row in rows
            ]
        output.show_rows(settings.form(), self.kinds, rows, (self.kind, "change", "difference"))

    def _written(self, name: str, before: Any, after: Any) -> str:
        if before is None:
            return f"{name}: {output.cell(after)}"
        was, will_be = output.cell(before), output.cell(after)
        if was == will_be:  # as are those of 1 and "1"
            was, will_be = json.dumps(before), json.dumps(after)
        note = " (another order)" if name in self.ordered and _is_reordered(before, after) else ""
        return f"{name}: {was} → {will_be}{note}"

    def ls(self, settings: Settings, columns: tuple[str, ...]) -> None:
        with settings.client() as client:
            held = client.fetch("GET", self.route)[self.kinds]
        rows = [{self.kind: name, **document} for name, document in held.items()]
        if any("error" in row for row in rows):
            columns = (*columns, "error")
        output.show_rows(settings.form(), self.kinds, rows, (self.kind, *columns))

    def get(self, settings: Settings, name: str) -> None:
        with settings.client() as client:
            found = self.fetch(client, name)
        output.show(settings.form(), found)

    def fetch(self, client: Client, name: str) -> Any:
        try:
            return client.fetch("GET", self.path(name))
        except NotFound as error:
            raise self.not_found(name) from error

    def rm(self, settings: Settings, name: str) -> None:
        with settings.client() as client:
            if not client.fetch("DELETE", self.path(name))["deleted"]:
                raise self.not_found(name)
        output.hint("deleted", is_quiet=settings.is_quiet)

    def path(self, name: str) -> str:
        return f"{self.route}/{quote(name, safe='')}"

    def not_found(self, name: str) -> Failure:
        return Failure(f"{self.kind} not found: {name}", exit_codes.NOT_FOUND)


def _exact(value: Any) -> str:
    """To compare by. For Python, 1, 1.0 and true are equal."""
    return json.dumps(value, sort_keys=True)


def _is_reordered(before: Document | None, after: Document | None) -> bool:
    if not before or not after:
        return False
    return [name for name in before if name in after] != [name for name in after if name in before]
