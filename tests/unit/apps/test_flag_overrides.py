import asyncio

from kvstore.apps import AsyncExperiments, Experiments, override_flags
from kvstore.client import AsyncClient, Client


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
