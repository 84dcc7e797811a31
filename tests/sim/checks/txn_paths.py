"""Counts the ways that transactions take beside the log, for the coverage of a run."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from kvstore.node.replication.calls import Call
from kvstore.node.txn.lines import Lines, Standing
from kvstore.node.txn.outcome import CommittedTxn
from kvstore.node.txn.turns import Turns
from kvstore.node.txn.unlogged import UnloggedTxns


@contextmanager
def counting_txn_paths(counts: Counter[str]) -> Iterator[None]:
    run_round, read_as_of, refuted = UnloggedTxns._round, UnloggedTxns.read_as_of, UnloggedTxns._refuted
    serve, wait = Turns._serve, Lines.wait

    async def on_round(*arguments: Any) -> Any:
        if (done := await run_round(*arguments)) is not None:
            counts["read outside the log" if isinstance(done, CommittedTxn) else "round spoiled"] += 1
        return done

    async def on_read_as_of(*arguments: Any) -> CommittedTxn:
        done = await read_as_of(*arguments)
        counts["read as of an earlier one"] += done.succeeded
        return done

    def on_refuted(*arguments: Any) -> CommittedTxn | None:
        lost = refuted(*arguments)
        counts["commit refuted"] += lost is not None
        return lost

    def on_serve(turns: Turns, call: Call, clock_ms: int) -> Any:
        counts["turn forwarded"] += call.is_forwarded
        return serve(turns, call, clock_ms)

    async def on_wait(lines: Lines, name: Any, *arguments: Any) -> Standing:
        standing = await wait(lines, name, *arguments)
        if standing.has_turn and standing.behind is not None:
            counts["waited for a turn" if isinstance(name, tuple) else "commit waited in line"] += 1
        return standing

    with (
        patch.multiple(UnloggedTxns, _round=on_round, read_as_of=on_read_as_of, _refuted=on_refuted),
        patch.object(Turns, "_serve", on_serve),
        patch.object(Lines, "wait", on_wait),
    ):
        yield
