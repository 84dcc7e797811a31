"""A bug in the moment between a Raft core's change of role and the host's next pass."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.moves.transfers import Transfers
from kvstore.node.replication.host import Host
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim


@planted(
    0,
    "a role changes only in the next pass, and a transfer meanwhile asks a deposed leader for its followers",
    aim=Aim(faults=("late", "bursts"), clients=("registers",), fault_s=12.0, nodes=3),
    sign="lags behind its core",
)
def role_changes_in_the_next_pass() -> Iterator[None]:
    transfer, change_role, advance = Transfers._transfer, Host._change_role, Host.advance

    def trusting(self, shard, to) -> None:
        replica = self._host.replicas.get(shard)
        if (
            replica
            and replica.led_term
            and any([*map(replica.core.keeps_up, replica.core.configuration.voters)])
        ):
            transfer(self, shard, to)

    with (
        patch.object(Host, "_change_role", lambda self, replica: self.mark_dirty(replica)),
        patch.object(Host, "advance", lambda *both: change_role(*both) or advance(*both)),
        patch.object(Transfers, "_transfer", trusting),
    ):
        yield
