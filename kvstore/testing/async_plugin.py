"""The `async_kv` fixture. This module is loaded after all other plugins, so that it can tell whether
pytest-asyncio is in use."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvstore.client import AsyncClient
    from kvstore.testing.cluster import Cluster

# In its strict mode, pytest-asyncio runs only its own fixtures. The plugin of AnyIO runs plain ones.
fixture = sys.modules.get("pytest_asyncio", pytest).fixture


@fixture  # type: ignore[untyped-decorator]
async def async_kv(kv_node: Cluster) -> AsyncIterator[AsyncClient]:
    """An AsyncClient of the same node as `kv`."""
    from kvstore.client import AsyncClient

    async with AsyncClient(*kv_node.endpoints) as client:
        yield client
