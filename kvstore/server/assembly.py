"""Builds the service, the extensions and the HTTP port on top of a node. The simulator uses this too."""

from __future__ import annotations

from kvstore.base.config import Config
from kvstore.base.runtime.protocols import Runtime
from kvstore.extensions import registry
from kvstore.node.meta.access import Access
from kvstore.node.replication.router import Router
from kvstore.node.watch import Watches
from kvstore.ports.http.dispatch import Api
from kvstore.service.backend import Backend
from kvstore.service.cluster_control import ClusterControl
from kvstore.service.node_view import NodeView
from kvstore.service.service import Service


def build_api(
    router: Router,
    view: NodeView,
    control: ClusterControl,
    config: Config,
    runtime: Runtime,
    watches: Watches,
    access: Access,
) -> Api:
    id_prefix = f"{view.me}-{runtime.rng.getrandbits(40):x}"
    service = Service(Backend(config, runtime, router, view, access, watches), control)
    metrics = service.backend.metrics
    routes = [route for extension in registry.EXTENSIONS for route in extension.install(service, metrics)]
    return Api(service, metrics, id_prefix, routes)
