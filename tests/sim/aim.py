"""What a random run consists of, where it is not left to the seed."""

from __future__ import annotations

from typing import NamedTuple


class Aim(NamedTuple):
    """Narrows a scenario to what one planted bug needs, so that a run is short and most seeds find the bug.
    The checks stay the same. None leaves the choice to the seed."""

    scenario: str = ""
    """A key of `KINDS` in `__main__.py`, such as `etcd`. By default the ordinary scenario."""
    faults: tuple[str, ...] | None = None
    """Kinds of faults (`faults.py`), and any of `split`, `join`, `upgrade`, `idle` and `limp: MANNER`. A
    kind that is named twice comes twice as often."""
    clients: tuple[str, ...] | None = None
    """Kinds of clients (`crowd.py`)."""
    fault_s: float = 5.0

    def has(self, fault: str, *, by_seed: bool) -> bool:
        """Whether the run has this fault. `by_seed` is what the seed has drawn."""
        return by_seed if self.faults is None else fault in self.faults


ANYTHING = Aim()
