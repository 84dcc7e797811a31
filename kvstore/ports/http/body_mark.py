"""The mark of a request with an Idempotency-Key: its body's hash, in the shard of the key itself.

The shards that a request writes to keep the hash with their results. But a repetition with another body may
have other keys, and meet only shards that never saw the first one. All repetitions meet the mark.
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvstore.ports.http.context import Context
from kvstore.store import commands
from kvstore.store.results import error_of

_INDEX: Final = 1 << 40
"""Of the op that carries the hash: above any op of a request."""


async def mark_body(context: Context, identity: commands.Identity, deadline: float) -> None:
    """Leave the mark, or find that it is there.

    Raises: KvError, also if an earlier request of this identity had another body."""
    mark = msgspec.structs.replace(identity, first_index=_INDEX)
    # The op itself does nothing: only the empty key could be in that range, which does not exist.
    command = commands.encode(mark, (commands.delete_range(b"", b"\x00"),))
    answer = await context.router.write(context.shard_of(identity.session), command, True, deadline)
    refusal = error_of(answer.result.results[0])
    if refusal is not None:
        raise refusal
