"""The Python client, for the workloads that use its transactions."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from chaos.callers import Caller
from kvstore.client import AsyncClient
from kvstore.errors import InvalidArgument, KvError, Unsupported

CALLS = 3
"""The calls of one client. Several, so that it learns which keys are busy."""
_SILENCE = logging.NullHandler()


@asynccontextmanager
async def client_of(caller: Caller) -> AsyncIterator[AsyncClient]:
    """The first error of the store ends the block. Half of the unpinned clients follow the routes. The others
    also ask nodes that do not keep their turns."""
    logging.getLogger("kvstore.client").addHandler(_SILENCE)
    addresses = caller.addresses
    is_direct = len(addresses) > 1 and caller.rng.random() < 0.5
    try:
        async with AsyncClient(*addresses, timeout=caller.timeout_s, direct=is_direct) as kv:
            yield kv
    except KvError as error:
        if isinstance(error, InvalidArgument | Unsupported) or error.code == "internal":
            caller.unexpected[f"the Python client: {error.code}"] += 1
