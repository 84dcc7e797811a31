"""What a random run consists of, where it is not left to the seed."""

from typing import NamedTuple


class Aim(NamedTuple):
    """Narrows a scenario to what one planted bug needs, so that a run is short and most seeds find the bug.
    The checks stay the same. None leaves the choice to the seed."""

    scenario: str = ""
    """A key of `KINDS` in `__main__.py`, such as `etcd`. By default the ordinary scenario."""
    faults: tuple[str, ...] | None = None
    """Kinds of faults (`faults.py`), and any of `split`, `join`, `upgrade`, `idle`, `downtime`, `late`,
    `bursts` and `limp: MANNER`. A kind that is named twice comes twice as often."""
    clients: tuple[str, ...] | None = None
    """Kinds of clients (`crowd.py`, `through_redis.py`)."""
    fault_s: float = 5.0
    nodes: int | None = None
    keeps_little: bool = False
    """Whether logs, history and unused snapshots are always kept as briefly as any seed keeps them."""
    draws_shape: bool = False
    """Whether the seed draws the cluster's shape (`world/shape.py`). Otherwise the nodes are equal."""

    def has(self, fault: str, *, by_seed: bool) -> bool:
        """Whether the run has this fault. `by_seed` is what the seed has drawn."""
        return by_seed if self.faults is None else fault in self.faults

    def has_clients(self, kind: str) -> bool:
        return self.clients is None or kind in self.clients


ANYTHING = Aim(draws_shape=True)


def sick(*faults: str, keeps_little: bool = False) -> Aim:
    """Three nodes with one of these lasting faults (`faults/lasting.py`)."""
    return Aim("sick", faults, nodes=3, keeps_little=keeps_little)
