import asyncio
import inspect

import pytest

from kvstore.apps import AsyncExperiments, Experiments, override_flags
from kvstore.client import AsyncClient, Client
from kvstore.errors import Unavailable


def test_overrides_nest_end_and_need_no_cluster():
    reported = []
    with Client("127.0.0.1:1") as kv, Experiments(kv, on_exposure=reported.append) as flags:
        with override_flags({"a": True, "b": "green", "c": ("big", [1])}):
            with override_flags({"a": False}):
                assert not flags.is_enabled("a", default=True)
                assert flags.variant("b", user="ann") == ("green", "green", "forced")
            assert flags.is_enabled("a")
            flags.variant("c").value.clear()
            assert flags.variant("c") == ("big", [1], "forced")
        assert not flags.is_enabled("a")
    assert not reported


async def test_overrides_hold_in_other_threads_and_before_ready():
    async with AsyncClient("127.0.0.1:1") as kv:
        with override_flags({"a": True}):
            assert await asyncio.to_thread(AsyncExperiments(kv).is_enabled, "a")


async def test_it_decorates_plain_and_async_functions_and_refuses_a_class():
    async with AsyncClient("127.0.0.1:1") as kv:
        flags, override = AsyncExperiments(kv), override_flags({"a": True})

        @override
        async def look(turns):
            for _ in range(turns):
                await asyncio.sleep(0)
            return flags.is_enabled("a", 7)

        assert inspect.iscoroutinefunction(look)
        assert await asyncio.gather(look(1), look(3)) == [True, True]
        assert override(lambda: flags.is_enabled("a"))()
        with pytest.raises(Unavailable):
            flags.is_enabled("a")
    with pytest.raises(TypeError, match="cannot decorate a class"):
        override(dict)
