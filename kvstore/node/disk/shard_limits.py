"""When this node becomes a shard's leader, makes the shard adopt this node's settings for history and
sessions."""

from kvstore.node.replication.calls import WriteCall
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica


def propose_limits(host: Host, replica: Replica, timeout_s: float) -> None:
    """Called whenever the replica's role changes."""
    if replica.led_term is not None and (command := replica.machine.limits_to_propose()) is not None:
        deadline = host.runtime.now() + timeout_s
        host.propose(replica, WriteCall(replica.shard, deadline, lambda answer, error: None, command=command))
