"""The methods that both clients share look like ordinary methods of each client."""

import inspect
from unittest.mock import AsyncMock, create_autospec

import pytest

from kvstore import apps, client
from kvstore.client import AsyncClient, AsyncLease, AsyncTransaction, Client, Lease, Transaction
from kvstore.client.base.client import Commands
from kvstore.client.base.coordination import LeaseCommands
from kvstore.client.base.txn import TransactionCommands


@pytest.mark.parametrize(
    ("blocking", "awaited", "commands"),
    [
        (Client, AsyncClient, Commands),
        (Transaction, AsyncTransaction, TransactionCommands),
        (Lease, AsyncLease, LeaseCommands),
    ],
)
def test_a_command_is_a_function_in_one_client_and_a_coroutine_function_in_the_other(
    blocking: type, awaited: type, commands: type
) -> None:
    for name in (name for name in vars(commands) if not name.startswith("_")):
        plain, coroutine = getattr(blocking, name), getattr(awaited, name)
        assert inspect.isfunction(plain)
        assert not inspect.iscoroutinefunction(plain)
        assert inspect.iscoroutinefunction(coroutine)
        assert inspect.signature(coroutine) == inspect.signature(plain)
        assert coroutine.__doc__ == plain.__doc__ is not None


async def test_the_asyncio_client_can_be_mocked() -> None:
    for kv in (create_autospec(AsyncClient, instance=True), AsyncMock(spec=AsyncClient)):
        kv.get.return_value = None
        assert await kv.get("a") is None
        assert not inspect.isawaitable(kv.scan(prefix="a"))


@pytest.mark.parametrize("module", [client, apps])
def test_a_mock_awaits_every_method_that_its_class_awaits(module) -> None:
    for kind in (getattr(module, name) for name in module.__all__ if name.startswith("Async")):
        mock = AsyncMock(spec=kind)
        for name, _ in inspect.getmembers(kind, inspect.iscoroutinefunction):
            assert name.startswith("_") or isinstance(getattr(mock, name), AsyncMock), (kind, name)
