"""The records of a switchover: the write barrier at the source, and the decision at the standby."""

from typing import Final

import msgspec

from kvstore.store.ops import KEY_CODES, Packed, Runs, declared
from kvstore.store.results import READ_ONLY, Refusal

_PASSES: Final = Runs.ON_STANDBY | Runs.BEHIND_BARRIER


class Barrier(msgspec.Struct, frozen=True, array_like=True):
    """A write barrier, which closes a shard of the source. It is stored in `keys.BARRIER`, which backups and
    mirrors do not copy."""

    number: int = 0
    """The number of the newest switchover that the shard knows. It stays when the barrier is lifted."""
    target_id: str = ""
    target: str = ""
    """The standby's cluster id and name. Both are empty unless the barrier is set."""
    only: tuple[bytes, ...] = ()
    """If not empty, only the writes of these keys are refused."""

    def stops(self, ops: list[Packed]) -> bool:
        if self.only:
            return any(op[0] in KEY_CODES and op[1] in self.only for op in ops)
        return not all(declared(op[0]).shape.SPEC.runs & _PASSES for op in ops)

    def refusal(self) -> Refusal:
        return Refusal([READ_ONLY, self.target])


class Decision(msgspec.Struct, frozen=True, array_like=True):
    """What the standby has decided about switchovers. It is stored in `keys.SWITCHOVER`, in the shard that
    records the mirror's progress (`StandbyLedger`)."""

    cancelled: int = 0
    """No switchover with this number or a lower one can promote the standby."""
    is_committed: bool = False
    """Whether a switchover has promoted the standby."""


def barrier_of(record: bytes | None) -> Barrier:
    return Barrier() if record is None else msgspec.msgpack.decode(record, type=Barrier)


def decision_of(record: bytes | None) -> Decision:
    return Decision() if record is None else msgspec.msgpack.decode(record, type=Decision)
