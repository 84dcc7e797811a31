"""A backend's queue, and each caller's share of its slots."""

import asyncio
import random
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from kvstore.base.config import ConfigError
from kvstore.gateway.call import Principal
from kvstore.gateway.config.reading import parse
from kvstore.gateway.monitoring.metrics import GatewayMetrics
from kvstore.gateway.own_requests import fetch
from kvstore.gateway.steps.turns import Turns
from tests.support.gateway import backend, gateway, to
from tests.support.http_socket import get, post_of, read_answer, reset, until

ONE_SLOT = "concurrent: 1, queue: {wait: 30s}"
CONFIG = """
auth: none
trusted_proxies: [127.0.0.1]
backends: {b: {urls: ["%s"], timeout: 1h, %s}}
routes: [{match: /stream, backend: b, streams: 1}, {match: /*, backend: b}]
pages:
  /page: {budget: 1h, sections: {a: {backend: b, path: /a, required: true}, o: {backend: b, path: /o}}}
  /hasty: {budget: 10ms, sections: {a: {backend: b, path: /a, required: true}}}
"""


class Scene:
    """A gateway before a backend that answers nothing until `finish`."""

    def __init__(self):
        self.is_open = asyncio.Event()
        self.status = 200
        self.callers = []

    async def answer(self, reader, writer):
        await self.is_open.wait()
        writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 2\r\n\r\n{}" % self.status)

    @property
    def waiting(self):
        return sum(each.waiting_count for each in self.running.parts.registry.queues.values())

    @property
    def paths(self):
        return [each.split()[1].decode() for each in self.behind.requests]

    async def ask(self, *paths, caller=1, request=get):
        """Sends each request once the one before is forwarded, queued or answered."""

        def count():
            return len(self.paths) + self.waiting + len(self.running.calls)

        for path in paths:
            before = count()
            self.callers.append(await self.running.connect())
            self.callers[-1][1].write(request(path, b"X-Forwarded-For: 10.0.0.%d\r\n" % caller))
            await until(lambda before=before: count() > before)

    async def finish(self):
        self.is_open.set()
        return [(await read_answer(reader))[0] for reader, _ in self.callers]


@asynccontextmanager
async def scene(settings):
    made = Scene()
    async with (
        backend(made.answer) as made.behind,
        gateway(CONFIG % (made.behind.url, settings)) as made.running,
    ):
        try:
            yield made
        finally:
            for _, writer in made.callers:
                writer.close()


async def test_without_a_queue_the_log_names_it_once(caplog):
    async with scene("concurrent: 1") as it:
        await it.ask("/1", "/2", "/3")
        assert await it.finish() == [200, 503, 503]
    assert caplog.text.count("see its concurrent, queue and concurrent_per_caller") == 1


async def test_callers_take_turns():
    async with scene(ONE_SLOT) as it:
        await it.ask("/0", "/a1", "/a2", "/a3")
        await it.ask("/b1", "/b2", caller=2)
        metrics = GatewayMetrics()
        metrics.show(it.running.parts.registry)
        assert (metrics.running.of("b").value, metrics.queued.of("b").value) == (1, 5)
        assert await it.finish() == [200] * 6
        assert it.paths == ["/0", "/a1", "/b1", "/a2", "/b2", "/a3"]


async def test_full_queue_sheds_from_the_longest_line(caplog):
    async with scene("concurrent: 1, queue: {length: 2, wait: 30s}") as it:
        await it.ask("/0", "/a1", "/a2", "/a3")
        await it.ask("/b", caller=2)
        await it.ask("/c", caller=3)
        assert await it.finish() == [200, 200, 503, 503, 200, 503]
        assert it.running.parts.registry.upstreams["b"].shedder.shed_count == 3
    assert "queue.length" in caplog.text


async def test_wait_ends_and_is_no_failure_of_the_backend(caplog):
    async with scene("concurrent: 1, queue: {wait: 10ms}") as it:
        await it.ask("/0", "/late")
        await until(lambda: it.running.calls)
        assert not it.running.parts.registry.targets[0].breaker.failures
        assert (await it.finish(), it.paths) == ([200, 503], ["/0"])
    assert "queue.wait" in caplog.text


@pytest.mark.parametrize("path", ["/left", "/page"])
@pytest.mark.parametrize("leave", [reset, asyncio.StreamWriter.close])
async def test_caller_that_has_left_is_not_forwarded(leave, path):
    async with scene(ONE_SLOT) as it:
        await it.ask("/0", path, "/1")
        leave(it.callers.pop(1)[1])
        await until(lambda: it.waiting == 1)
        assert (await it.finish(), it.paths) == ([200, 200], ["/0", "/1"])


async def test_waiting_request_takes_the_slot_of_a_caller_that_has_closed(monkeypatch):
    monkeypatch.setattr("kvstore.gateway.steps.proxy.HALF_CLOSED_S", 3600)
    async with scene(ONE_SLOT) as it:
        await it.ask("/0", "/1")
        it.callers.pop(0)[1].close()
        await until(lambda: it.paths == ["/0", "/1"])
        assert await it.finish() == [200]


@pytest.mark.parametrize(("queue", "status"), [("", 503), ("queue: {wait: 30s}", 200)])
async def test_stalled_uploads_hold_only_their_callers_share(queue, status):
    async with scene(f"concurrent: 2, concurrent_per_caller: 1, {queue}") as it:
        await it.ask("/a1", "/a2", request=lambda path, more: post_of(10**9, more, path))
        await it.ask("/b", caller=2)
        assert it.paths == ["/a1", "/b"]
        assert await it.finish() == [200, status, 200]


async def test_only_so_many_streamed_uploads_wait(monkeypatch):
    monkeypatch.setattr("kvstore.gateway.steps.queue.UPLOADS_MAX", 1)
    async with scene(ONE_SLOT) as it:
        for _ in range(2):
            await it.ask("/runs", "/waits", "/shed", request=lambda path, more: post_of(10**9, more, path))
            await it.ask("/small")
            assert await it.finish() == [200, 200, 503, 200]
            it.is_open.clear()
            while it.callers:
                it.callers.pop()[1].close()


async def test_users_at_one_address_have_a_share_each():
    class Names:
        def verify(self, token, now_s):
            return Principal(token, "jwt")

    it = Scene()
    async with backend(it.answer) as it.behind:
        config = (CONFIG % (it.behind.url, "concurrent_per_caller: 1")).replace(
            "none", "jwt\njwt: {keys: k, issuer: id, audience: api}"
        )
        async with gateway(config, Names()) as it.running:
            for user, path in ((b"ann", "/1"), (b"bob", "/2"), (b"ann", "/3"), (b"bob", "/page")):
                field = b"Authorization: Bearer %b\r\n" % user
                await it.ask(path, request=lambda path, _, field=field: get(path, field))
            assert await it.finish() == [200, 200, 503, 503]
            for _, writer in it.callers:
                writer.close()


@pytest.mark.parametrize(("settings", "status"), [("concurrent: 3", 200), (ONE_SLOT, 503)])
async def test_half_close_before_a_page_starts_only_keeps_it_out_of_the_queue(monkeypatch, settings, status):
    def fetch_after_half_close(*arguments):
        arguments[-1].is_half_closed = True
        call, answer = fetch(*arguments)
        sections.append(call)
        return call, answer

    sections = []
    monkeypatch.setattr("kvstore.gateway.steps.pages.fetch", fetch_after_half_close)
    async with scene(settings) as it:
        await it.ask("/runs", "/page")
        assert [each.is_half_closed for each in sections] == [False, False]  # It would cut their timeouts.
        assert await it.finish() == [200, status]


async def test_only_required_sections_wait_and_only_within_the_budget():
    async with scene(ONE_SLOT) as it:
        await it.ask("/0", "/page", "/stream", "/hasty")
        await until(lambda: it.running.calls)
        assert (await it.finish(), it.paths) == ([200, 200, 200, 503], ["/0", "/stream", "/a"])


async def test_section_whose_budget_ends_in_the_queue_counts_as_shed(caplog):
    async with scene(ONE_SLOT) as it:
        await it.ask("/0", "/hasty")
        await until(lambda: it.running.calls)
        assert it.running.parts.registry.upstreams["b"].shedder.shed_count == 1
        assert await it.finish() == [200, 503]
    assert "no slot within its page's budget; see its concurrent" in caplog.text


@pytest.mark.parametrize(
    ("settings", "waiting"), [("concurrent: 2, queue: {}", 1), ("concurrent: 1", 2), ("concurrent: 3", 0)]
)
async def test_reload_keeps_the_waiting_requests(settings, waiting):
    async with scene(f"{ONE_SLOT}, concurrent_per_caller: 1") as it:
        await it.ask("/0", "/1", "/2")
        it.running.reconfigure(CONFIG % (it.behind.url, settings))
        await until(lambda: it.waiting == waiting)
        assert await it.finish() == [200] * 3


async def test_stopping_gateway_serves_its_queue():
    async with scene(ONE_SLOT) as it:
        await it.ask("/0", "/1", "/2")
        stopping = asyncio.create_task(it.running.server.stop(30))
        assert await it.finish() == [200] * 3
        for _, writer in it.callers:
            writer.close()
        await stopping


@pytest.mark.slow
async def test_open_breaker_empties_a_long_queue():
    async with scene(f"{ONE_SLOT}, breaker: {{failures: 1, open: 1h}}") as it:
        it.status = 500
        await it.ask(*["/"] * 300)
        assert await it.finish() == [500] + [503] * 299
        assert Counter(call.code for call in it.running.calls) == {"": 1, "circuit-open": 299}


def test_turns_offer_the_oldest_item_of_a_caller_below_its_share_and_keep_nothing():
    dice, turns, waiting, held = random.Random(1), Turns(), [], []
    for number in range(3000):
        action, first = dice.randrange(6), turns.first()
        ready = [item for item in waiting if held.count(item[0]) < turns.share]
        assert first == next((item for item in ready if first is None or item[0] == first[0]), None)
        if action < 2:
            waiting.append((dice.choice("abcd"), number))
            turns.add(waiting[-1][0], waiting[-1])
        elif action == 2 and first:
            held.append(first[0])
            turns.hold(first[0])
            waiting.remove(first)
            turns.remove(first[0], first)
        elif action == 3 and held:
            turns.release(held.pop(dice.randrange(len(held))))
        elif action == 4 and (last := turns.surplus("e")):
            lengths = Counter(caller for caller, _ in waiting)
            assert lengths[last[0]] == max(lengths.values()) > 1
            waiting.remove(last)
            turns.remove(last[0], last)
        else:
            turns.set_share(dice.randint(1, 3))
    for item in waiting:
        turns.remove(item[0], item)
    for caller in held:
        turns.release(caller)
    assert [name for name, value in vars(turns).items() if value] == ["share"]


def test_settings_that_cannot_work_are_named():
    def warnings(more, route="", pages=""):
        return " ".join(parse(to("http://b", more=more, route=route) + pages, "g.yaml", {}).warnings())

    with pytest.raises(ConfigError, match=r"queue\.wait.*at most 30s"):
        warnings("queue: {wait: 31s}")
    assert "concurrent is only 50" in warnings("concurrent_per_caller: 50")
    assert "routes with streams" in warnings("queue: {}", "streams: 5")
    section = "{backend: b, path: /, required: true}"
    pages = f"pages: {{/p: {{auth: none, sections: {{a: {section}, b: {section}}}}}}}"
    assert "2 required sections of /p" in warnings("concurrent_per_caller: 1", pages=pages)
    assert "backends.b" not in warnings("concurrent_per_caller: 1, queue: {}", pages=pages)
    optional = pages.replace("true", "false") + "\nbackends: {b: {urls: ['http://b'], queue: {}}}"
    assert "optional sections" in " ".join(parse(optional, "g.yaml", {}).warnings())
