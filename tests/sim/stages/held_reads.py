"""Makes a node read one shard later than the others, so that transactions can come in between."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

from kvstore.base.runtime.promises import Promise
from kvstore.types import NodeId
from tests.sim.stages.script import Script


@contextmanager
def held_reads(script: Script, at: NodeId, shard: int, *names: str) -> Iterator[None]:
    """The node's queries of these names reach the shard only when the block ends."""
    router, held = script.process(at).node.router, list[Callable[[], None]]()
    read = router.read

    def hold(asked: Any, query: Any, *rest: Any, **options: Any) -> Any:
        if asked != shard or query.NAME not in names:
            return read(asked, query, *rest, **options)
        promise: Promise[Any] = Promise()
        held.append(partial(router.read_then, asked, query, *rest[:2], promise.settle))
        return promise

    with patch.object(router, "read", hold):
        yield
    for release in held:
        script.process(at).runtime.call_soon(release)
