"""Routing: a request takes the first route whose pattern matches. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, TypeVar

from kvstore.errors import MethodNotAllowed
from kvstore.gateway.problems import NoRoute
from kvstore.patterns import Pattern, canonical_path

T = TypeVar("T")


class Routes(Generic[T]):
    """An ordered list of patterns, like `POST /api/*`, each with its destination."""

    def __init__(self, routes: Iterable[tuple[Pattern, T]]) -> None:
        self._routes = list(routes)

    def find(self, method: str, path: str, asked_method: str | None = None) -> tuple[Pattern, T]:
        """A CORS preflight takes the route of its `asked_method`, unless its first match names OPTIONS
        explicitly.

        Raises: NoRoute, MethodNotAllowed."""
        if "%" in path:
            path = canonical_path(path)
        found = self._first(method, path)
        if asked_method is not None and (found is None or not found[0].method):
            method = asked_method
            found = self._first(method, path)
        if found is not None:
            return found
        others = {each.method for each, _ in self._routes if each.covers(f"{each.method} {path}")}
        if not others:
            raise NoRoute("no route of this gateway covers the path")
        if method == "OPTIONS" and (found := self._first(min(others), path)):
            return found  # let the backend list the methods that it allows
        allow = ", ".join([*sorted(others - {"HEAD"}), *(["HEAD"] if others & {"GET", "HEAD"} else [])])
        raise MethodNotAllowed(f"no route covers {method} here; allowed: {allow}", allow=allow)

    def _first(self, method: str, path: str) -> tuple[Pattern, T] | None:
        endpoint = f"{method} {path}"
        for route in self._routes:
            if path.startswith(route[0].prefix) and route[0].covers(endpoint):
                return route
        return None
