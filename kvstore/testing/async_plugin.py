"""The `async_kv` fixture. This module is loaded after all other plugins, so that it can tell whether
pytest-asyncio is in use."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import asyncio
import sys
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvstore.client import AsyncClient
    from kvstore.testing.cluster import Cluster

# In its strict mode, pytest-asyncio runs only its own fixtures. The plugin of AnyIO runs plain ones.
fixture = sys.modules.get("pytest_asyncio", pytest).fixture


@fixture  # type: ignore[untyped-decorator]
async def async_kv(_kv_async_client: AsyncClient) -> AsyncIterator[AsyncClient]:
    """An AsyncClient of the same node as `kv`."""
    yield _kv_async_client
    if _kv_async_client._driver.loop in (None, asyncio.get_running_loop()):
        await _kv_async_client.close()


@pytest.fixture
def _kv_async_client(kv_node: Cluster) -> Iterator[AsyncClient]:
    """A test may run in another event loop than its fixtures, such as that of the session. The client then
    belongs to the test's loop, and must be closed there."""
    from kvstore.client import AsyncClient

    client = AsyncClient(*kv_node.endpoints)
    yield client
    loop = client._driver.loop
    if not client.is_closed and loop is not None and not loop.is_closed():
        loop.run_until_complete(client.close())
