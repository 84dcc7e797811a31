"""Builds the service, the extensions and the ports on top of a node. The simulator uses this too."""

from typing import Final

from kvstore.base.config import Config
from kvstore.extensions import registry
from kvstore.node.node import Node
from kvstore.ports.etcd.protocol import EtcdProtocol
from kvstore.ports.http.dispatch import Api
from kvstore.ports.protocol import ClientProtocol
from kvstore.ports.redis.protocol import RedisProtocol
from kvstore.service.backend import Backend
from kvstore.service.cluster.control import ClusterControl
from kvstore.service.service import Service
from kvstore.service.view.node_view import NodeView

PROTOCOLS: Final = (EtcdProtocol, RedisProtocol)
"""The protocols beside HTTP."""


def install(node: Node, config: Config) -> tuple[Api, list[ClientProtocol]]:
    view, keys = NodeView(node), node.keys
    backend = Backend(
        config,
        node.runtime,
        node.router,
        view,
        node.access,
        keys.watches,
        view.outage_of,
        keys.quotas.covers,
        node.router.disk_guard.is_needed,
        keys.renewals.running,
    )
    node.member.siblings.serve_metrics(backend.own_exposition)
    backend.old_site.learn(node.cluster_map.successor.name)
    node.cluster_map.on_change.append(lambda: backend.old_site.learn(node.cluster_map.successor.name))
    api, protocols = build_api(backend, ClusterControl(node, view))
    for protocol in protocols:
        protocol.attach(node)
    return api, protocols


def build_api(backend: Backend, control: ClusterControl) -> tuple[Api, list[ClientProtocol]]:
    service = Service(backend, control)
    protocols: list[ClientProtocol] = [each(service) for each in PROTOCOLS]
    routes = [route for protocol in protocols for route in protocol.routes]
    routes += [route for extension in registry.EXTENSIONS for route in extension.install(service)]
    return Api(service, routes), protocols
