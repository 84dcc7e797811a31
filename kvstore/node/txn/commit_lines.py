"""Where a commit across shards waits if its client has taken no turn.

It waits in this node's lines, which costs no message. A key at which a commit has waited or met a lock is
*busy* for a while. Commits of busy keys take their turn at the keeper (`turns.py`), where they meet the
rivals that came through other nodes.
"""

from collections.abc import Iterable
from typing import Final

from kvstore.base.encoding.api import TURN_KEYS_MAX
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Overloaded, naming
from kvstore.node.txn.lines import LAPSE_S, Lines
from kvstore.node.txn.plan import TxnPlan
from kvstore.node.txn.turns import Turns, TurnState
from kvstore.placement import turn_key

BUSY_S: Final = 2.0
BUSY_MAX: Final = 10_000
_NO_USER: Final = ""


class CommitLines:
    def __init__(self, runtime: Runtime, lines: Lines, turns: Turns) -> None:
        self._now, self._rng = runtime.now, runtime.rng
        self._lines = lines
        self._turns = turns
        self._busy_until: dict[bytes, float] = {}
        self._at_keeper: dict[TxnPlan, tuple[str, bytes]] = {}
        """The id and the home of each turn that was asked for."""

    async def wait(self, plan: TxnPlan, deadline: float, *, has_met_lock: bool) -> bytes | None:
        """Wait for the plan's turn. Returns a key at which others were ahead, if any. If only the holder of
        the turn is late, the commit goes on, since it may be a retry that needs no key.

        Raises: Overloaded, if the keeper's line is too long for the commit's time. Without a turn it would
        only spoil the tries of others. Clients then come back with more time."""
        if plan in self._at_keeper:
            return None
        keys, now, behind = plan.contested_keys, self._now(), None
        if has_met_lock and len(keys) <= TURN_KEYS_MAX:
            self._note_busy(keys)
        busy = [key for key in keys if self._busy_until.get(key, now) > now][:TURN_KEYS_MAX]
        if busy and self._turns.is_kept(turn_key(busy)):
            self._lines.leave(plan)
            behind = await self._wait_at_keeper(plan, busy, deadline)
        elif not has_met_lock:
            _, behind = await self._lines.wait(plan, keys, (deadline - now) / 2)
        if behind is not None:
            self._note_busy([behind])
        return behind

    def leave(self, plan: TxnPlan) -> None:
        self._lines.leave(plan)
        if (turn := self._at_keeper.pop(plan, None)) is not None:
            self._turns.end(_NO_USER, *turn)

    async def _wait_at_keeper(self, plan: TxnPlan, keys: list[bytes], deadline: float) -> bytes | None:
        until = max((self._now() + deadline) / 2, deadline - LAPSE_S)
        turn = self._at_keeper[plan] = self._rng.randbytes(12).hex(), turn_key(keys)
        while True:
            wait_s = max(0.0, until - self._now())
            state, behind = await self._turns.take(_NO_USER, *turn, keys, wait_s, deadline)
            if state in (TurnState.HELD, TurnState.NONE) or behind is None:
                return behind
            self._note_busy([behind])
            if state is TurnState.CROWDED:
                raise naming(Overloaded("too many commits wait for their turn", retry_after=1), behind)

    def _note_busy(self, keys: Iterable[bytes]) -> None:
        if len(self._busy_until) >= BUSY_MAX:
            self._busy_until.clear()
        self._busy_until.update(dict.fromkeys(keys, self._now() + BUSY_S))
