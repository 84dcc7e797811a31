"""A method that is written once as steps behaves like a plain one, and like an `async def`."""

import asyncio
import inspect

import pytest

from kvstore import apps
from kvstore.client.steps import run_async


def test_a_cancellation_is_raised_in_the_steps_before_the_task_ends():
    seen = []

    def steps():
        try:
            yield asyncio.Event().wait()
        except asyncio.CancelledError:
            seen.append((yield asyncio.sleep(0, "cleaned up")))
            raise

    async def main():
        task = asyncio.create_task(run_async(steps()))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        return task.cancelled()

    assert asyncio.run(main())
    assert seen == ["cleaned up"]


@pytest.mark.parametrize("name", ["NearCache", "SharedCache"])
@pytest.mark.parametrize(("method", "returned"), [("put", "None"), ("delete", "bool"), ("clear", "None")])
def test_inspection_shows_what_callers_get(name, method, returned):
    blocking, awaited = (getattr(getattr(apps, each), method) for each in (name, f"Async{name}"))
    assert inspect.iscoroutinefunction(awaited)
    assert not inspect.iscoroutinefunction(blocking)
    assert not inspect.isgeneratorfunction(blocking)
    assert inspect.signature(blocking) == inspect.signature(awaited)
    assert inspect.signature(blocking).return_annotation == returned
