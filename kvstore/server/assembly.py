"""Builds the service, the extensions and the ports on top of a node. The simulator uses this too."""

from __future__ import annotations

from typing import Final

from kvstore.base.config import Config
from kvstore.base.runtime.protocols import Runtime
from kvstore.extensions import registry
from kvstore.node.meta.access import Access
from kvstore.node.node import Node
from kvstore.node.replication.router import Router
from kvstore.node.watch import Watches
from kvstore.ports.etcd.protocol import EtcdProtocol
from kvstore.ports.http.dispatch import Api
from kvstore.ports.protocol import ClientProtocol
from kvstore.ports.redis.protocol import RedisProtocol
from kvstore.service.backend import Backend
from kvstore.service.cluster_control import ClusterControl
from kvstore.service.node_view import NodeView
from kvstore.service.service import Service

PROTOCOLS: Final = (EtcdProtocol, RedisProtocol)
"""The protocols beside HTTP."""


def install(node: Node, config: Config) -> tuple[Api, list[ClientProtocol]]:
    view = NodeView(node)
    control = ClusterControl(node, view)
    api, protocols = build_api(node.router, view, control, config, node.runtime, node.watches, node.access)
    for protocol in protocols:
        protocol.attach(node)
    return api, protocols


def build_api(
    router: Router,
    view: NodeView,
    control: ClusterControl,
    config: Config,
    runtime: Runtime,
    watches: Watches,
    access: Access,
) -> tuple[Api, list[ClientProtocol]]:
    id_prefix = f"{view.me}-{runtime.rng.getrandbits(40):x}"
    service = Service(Backend(config, runtime, router, view, access, watches), control)
    metrics = service.backend.metrics
    protocols: list[ClientProtocol] = [each(service.backend) for each in PROTOCOLS]
    routes = [route for protocol in protocols for route in protocol.routes]
    routes += [route for extension in registry.EXTENSIONS for route in extension.install(service, metrics)]
    return Api(service, metrics, id_prefix, routes), protocols
