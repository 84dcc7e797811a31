"""Health checks, and the statuses that the breaker counts."""

import pytest

from kvstore.gateway.backends.breaker import Breaker
from tests.support.gateway import OK, backend, dead_port, gateway, to
from tests.support.http_socket import get, problem_of, status_of, until

GET = get("/", b"Connection: close\r\n")
HEALTH = "health: {path: /healthz, interval: 1ms, timeout: 200ms, failures: 3, successes: 2}"


def answer(status):
    return b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status


async def test_only_consecutive_results_change_the_state():
    held = []

    def check(status):
        async def answering(reader, writer):
            held.append(running.parts.registry.targets[0].breaker.is_held)
            writer.write(answer(status))

        return answering

    statuses = [500, 500, 200, 404, 500, 500, 200, 500, 302, 200, 200]
    async with backend(*map(check, statuses)) as behind, gateway(to(behind.url, more=HEALTH)) as running:
        await until(lambda: len(held) >= len(statuses))
    assert held[: len(statuses)] == [False] * 6 + [True] * 4 + [False]


async def test_without_a_healthy_url_callers_are_told_when_to_come_back():
    async def silent(reader, writer):
        await reader.read()

    health = "health: {path: /, interval: 7s, timeout: 20ms, failures: 1}"
    with dead_port() as port:
        async with (
            backend(silent) as behind,
            gateway(to(behind.url, f"http://127.0.0.1:{port}", more=health)) as running,
        ):
            await until(lambda: all(each.breaker.is_held for each in running.parts.registry.targets))
            refusal = await running.exchange(GET)
    assert problem_of(refusal)["code"] == "circuit-open"
    assert b"Retry-After: 7\r\n" in refusal


async def test_a_reload_moves_the_checks_to_the_new_urls():
    async with backend() as old, backend() as new, gateway(to(old.url, more=HEALTH)) as running:
        await until(lambda: old.requests)
        running.reconfigure(to(new.url, more=HEALTH))
        await until(lambda: len(new.requests) > 2)
        count = old.connections
        await until(lambda: len(new.requests) > 8)
        assert old.connections == count


def test_the_results_of_running_requests_do_not_end_a_hold():
    breaker = Breaker(1, 10, 1)
    breaker.hold(5)
    breaker.fail(1)
    breaker.succeed(100)
    assert breaker.wait_s(1000) == 5
    breaker.release()
    assert breaker.is_closed


@pytest.mark.parametrize(
    ("statuses", "status", "after"), [("[503]", 500, 200), ("[]", 503, 200), ("[429]", 429, 503)]
)
async def test_the_breaker_counts_the_listed_statuses(statuses, status, after):
    more = f"breaker: {{failures: 1, statuses: {statuses}}}"
    async with backend(answer(status), OK) as behind, gateway(to(behind.url, more=more)) as running:
        assert [status_of(await running.exchange(GET)) for _ in range(2)] == [status, after]
