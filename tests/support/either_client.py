"""Lets one blocking test serve both clients. Import the fixtures `cluster` and `kv`."""

import asyncio
import inspect
import threading
from contextlib import contextmanager

import pytest

from kvstore.client import AsyncClient, Client
from tests.support.live_cluster import LiveCluster


class Awaiting:
    """Uses an object of the asyncio client on a loop in another thread, and waits for what it returns."""

    def __init__(self, loop, target):
        self.loop, self.target = loop, target

    def run(self, function, /, *args, **keywords):
        args = [each.target if isinstance(each, Awaiting) else each for each in args]

        async def run():
            result = function(*args, **keywords)
            return await result if inspect.isawaitable(result) else result

        result = asyncio.run_coroutine_threadsafe(run(), self.loop).result()
        is_value = hasattr(result, "__dataclass_fields__") or type(result).__name__ == "Pending"
        is_ours = type(result).__module__.startswith("kvstore.") or hasattr(result, "__aenter__")
        return Awaiting(self.loop, result) if is_ours and not is_value else result

    def __getattr__(self, name):
        found = getattr(self.target, name)
        return (lambda *args, **keywords: self.run(found, *args, **keywords)) if callable(found) else found

    def transact(self, body, **keywords):
        return self.run(
            self.target.transact, lambda t: asyncio.to_thread(body, Awaiting(self.loop, t)), **keywords
        )

    def lead(self, name, job, **keywords):
        return self.run(self.target.lead, name, lambda held: asyncio.to_thread(job, held), **keywords)

    def work(self, handler, **keywords):
        return self.run(self.target.work, lambda job: asyncio.to_thread(handler, job), **keywords)

    def __bool__(self):
        return bool(self.target)

    def __enter__(self):
        return self.run(self.target.__aenter__)

    def __exit__(self, *exception):
        return self.run(self.target.__aexit__, *exception)

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return self.run(self.target.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None


def loop_over(queue):
    return Awaiting(queue.loop, aiter(queue.target)) if isinstance(queue, Awaiting) else iter(queue)


@contextmanager
def client_of(kind, *endpoints, **keywords):
    if kind is Client:
        with Client(*endpoints, **keywords) as client:
            yield client
        return
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        with Awaiting(loop, AsyncClient(*endpoints, **keywords)) as client:
            yield client
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@pytest.fixture
def cluster():
    with LiveCluster() as made:
        yield made


@pytest.fixture(params=[Client, AsyncClient], ids=["blocking", "asyncio"])
def kv(request, cluster):
    with client_of(request.param, *cluster.endpoints, timeout=600) as client:
        yield client
