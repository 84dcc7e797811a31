"""Knows which nodes exist and at which addresses, and learns from the peers when one has moved."""

from collections.abc import Callable, Iterable

from kvstore.base.config import Config
from kvstore.base.runtime.protocols import Lane
from kvstore.node.boot.identity import DirectoryIdentity
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.peers.handshake import Addresses
from kvstore.node.replication.host import Host
from kvstore.types import NodeId
from kvstore.wire import peer


def load_addresses(addresses: Addresses, identity: DirectoryIdentity, config: Config) -> None:
    """Fill the address book from the data directory and the configuration, and add our own address."""
    me, kept = identity.node, identity.addresses
    if identity.is_member and not any(each.node == me for each in kept):
        # The peers may have heard a version 1 that was never saved, so the present address gets a higher one.
        kept += (peer.NodeAddress(me, 1, "", ""),)
    named = (peer.NodeAddress(NodeId(each.id), 0, each.peer, each.client) for each in config.nodes)
    addresses.merge((*kept, *named), me=me)
    mine = config.node(me)
    addresses.announce(me, mine.peer, config.own_client or mine.client)


class AddressBook:
    """`config` is the configuration as in the file. `on_change` is called when an address has changed."""

    def __init__(
        self,
        host: Host,
        addresses: Addresses,
        cluster_map: ClusterMap,
        config: Config,
        on_change: Callable[[], None],
    ) -> None:
        self._host = host
        self._addresses = addresses
        self._cluster_map = cluster_map
        self._config = config
        self._on_change = on_change
        self.newcomers: set[NodeId] = set()
        """Members that have connected to this node but are not in its cluster map yet."""
        self.tls_speakers: set[NodeId] = {host.me} if config.tls.client is not None else set()
        """The nodes whose client port uses TLS, according to their last handshake."""
        host.register({peer.AddressBook: lambda node, book: self.learn(book.addresses)})

    def learn(self, heard: Iterable[peer.NodeAddress]) -> None:
        """Adopt newer addresses of known nodes, so that the seed list need not be edited when one moves."""
        self._learn(each for each in heard if self.knows(each.node))

    def knows(self, node: NodeId) -> bool:
        """Whether the node is or was a member, or is named in the configuration file."""
        return node in self._cluster_map.nodes or node in self.newcomers or node in self._config.node_ids()

    def address_of(self, node: NodeId) -> peer.NodeAddress | None:
        return self._addresses.get(node)

    def client_address(self, node: NodeId) -> str | None:
        address = self.address_of(node)
        if address is not None:
            return address.client
        record = self._cluster_map.nodes.get(node)
        return None if record is None else record.client

    def on_hello(self, hello: peer.Hello) -> None:
        if self.knows(hello.node):
            self._learn((self._addresses.reconciled(hello.address),))
        (self.tls_speakers.add if hello.speaks_tls else self.tls_speakers.discard)(hello.node)

    def learn_from_map(self) -> None:
        """Take the addresses in the cluster map for the nodes that are not in the book yet."""
        self.learn(
            peer.NodeAddress(node, 0, record.peer, record.client)
            for node, record in self._cluster_map.nodes.items()
            if record.peer and self._addresses.get(node) is None
        )

    def peers(self) -> tuple[NodeId, ...]:
        """The other nodes to which this node should have links."""
        self.newcomers -= self._cluster_map.nodes.keys()
        return tuple(sorted({*self._cluster_map.running(), *self.newcomers} - {self._host.me}))

    def _learn(self, heard: Iterable[peer.NodeAddress]) -> None:
        mine = self.address_of(self._host.me)
        if not self._addresses.merge(heard, me=self._host.me):
            return
        self._on_change()
        if self.address_of(self._host.me) != mine:
            # A peer had an outdated address of this node, so `merge` has raised our version. Spread it.
            for node in self._host.peers:
                self._host.post(node, Lane.CONTROL, self._addresses.as_message())
