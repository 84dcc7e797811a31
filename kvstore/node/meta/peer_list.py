"""Keeps the replica host's list of peers in line with the cluster's members."""

from collections.abc import Callable

from kvstore.base.runtime.protocols import Lane
from kvstore.node.meta.address_book import AddressBook
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.peers.settings import PeerSettings
from kvstore.node.replication.host import Host
from kvstore.types import NodeId
from kvstore.wire import peer


class PeerList:
    """`on_newcomer` is called when a member connects that the cluster map does not have yet."""

    def __init__(
        self,
        host: Host,
        cluster_map: ClusterMap,
        address_book: AddressBook,
        peer_settings: PeerSettings,
        on_newcomer: Callable[[], None],
    ) -> None:
        self._host = host
        self._map = cluster_map
        self._address_book = address_book
        self._peer_settings = peer_settings
        self._on_newcomer = on_newcomer

    def update(self) -> None:
        """Make the cluster map's members the peers. Before a removed node is dropped, tell it of its
        removal."""
        for node in filter(self._map.has_removed, self._host.peers):
            self._peer_settings.forget(node)
            self.tell_if_removed(node)
        self._host.peers = self._address_book.peers()

    def on_hello(self, hello: peer.Hello, cluster_id: bytes | None) -> None:
        """Treat a peer that has this cluster's id as a member, even if the cluster map is out of date."""
        if not cluster_id or hello.cluster_id != cluster_id:
            return
        if hello.node not in self._map.nodes:
            self._address_book.newcomers.add(hello.node)
            self._on_newcomer()
        self._map.hear_member(hello.node, hello.member_at)

    def tell_if_removed(self, node: NodeId) -> None:
        if self._map.has_removed(node):
            self._host.post(node, Lane.CONTROL, peer.NodeRemoved(node, self._map.revision))
