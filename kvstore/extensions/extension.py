"""How an application declares what it adds to a node."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from kvstore.base.runtime.metrics import Family, Number
from kvstore.node.replication.calls import Shortcut
from kvstore.ports.http.documents import document_routes
from kvstore.ports.http.routes import Route, bound
from kvstore.service.backend import Backend
from kvstore.service.documents.kind import DocumentKind
from kvstore.service.documents.operations import Documents
from kvstore.service.service import Service


class Metric(NamedTuple):
    """A Prometheus counter if its name ends with `_total`, and otherwise a gauge."""

    name: str
    help: str
    labels: tuple[str, ...]
    samples: Callable[[Any], Mapping[tuple[str, ...], float]]
    """Called with the extension's service at each scrape. Returns a value for each tuple of label values."""


class Extension[S](NamedTuple):
    documents: DocumentKind[Any]
    """The kind of JSON documents that configure the extension. The routes that list, get, put and delete them
    are added automatically."""
    schema: Any
    """The type that describes one document in OpenAPI."""
    service: Callable[[Backend, Documents[Any]], S]
    """The factory of the object that implements the extension's operations. Like those in `kvstore.service`,
    the operations are independent of HTTP, take a `Context`, and check grants and sizes."""
    routes: Sequence[Route] = ()
    """Further routes. Their handlers get the extension's service as the first argument. A route replaces an
    automatic one of the same name."""
    route_name_prefix: str = ""
    """The prefix for the names of the automatically added routes."""
    metrics: Sequence[Metric] = ()
    shortcuts: Mapping[int, Shortcut] = {}
    """Lets a leader answer some forwarded commands without writing to the log. Keyed by the code of the
    command's first op (`Router.add_shortcut`)."""
    messages: Mapping[type, Callable[[S], Callable[..., None]]] = {}
    """For each type of peer message, a function that takes the extension's service and returns the handler
    for such messages (`Router.on_unlogged`)."""

    def install(self, core: Service) -> list[Route]:
        """Build the extension on one node, before the node starts. Returns its routes."""
        backend, metrics = core.backend, core.backend.metrics
        documents = Documents(backend, self.documents)
        service = core.extensions[self.documents.prefix] = self.service(backend, documents)
        for op_code, shortcut in self.shortcuts.items():
            backend.router.add_shortcut(op_code, shortcut)
        for kind, handler_of in self.messages.items():
            backend.router.on_unlogged(kind, handler_of(service))
        for name, text, labels, samples in self.metrics:
            add = metrics.counter if name.endswith("_total") else metrics.gauge
            metrics.on_scrape(partial(_fill, add(name, text, labels), partial(samples, service)))
        automatic = document_routes(self.documents, self.schema, self.route_name_prefix)
        return list((bound(automatic, documents) | bound(self.routes, service)).values())


def _fill(family: Family[Number], samples: Callable[[], Mapping[tuple[str, ...], float]]) -> None:
    family.cells.clear()
    for labels, value in samples().items():
        family.of(*labels).value = value
