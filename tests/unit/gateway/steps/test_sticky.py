"""Sticky sessions. Two gateways stand for two workers, which share nothing."""

import re
from contextlib import asynccontextmanager

import pytest

from tests.support.gateway import OK, backend, dead_port, gateway, to
from tests.support.http_socket import get


@asynccontextmanager
async def three_backends():
    async with backend(OK[:-2] + b"b0") as a, backend(OK[:-2] + b"b1") as b, backend(OK[:-2] + b"b2") as c:
        yield [a, b, c], [a.url, b.url, c.url]


async def ask(running, fields="", path="/"):
    """Returns the number of the backend that answered, and the cookies that were set."""
    answer = (await running.exchange(get(path, f"{fields}Connection: close\r\n".encode()))).decode()
    return int(answer[-1]), re.findall("Set-Cookie: ([^;]*)", answer)


async def test_a_cookie_keeps_a_caller_at_its_url_through_any_gateway():
    async with (
        three_backends() as (_, urls),
        gateway(to(*urls, route="sticky: cookie")) as one,
        gateway(to(*reversed(urls), route="sticky: cookie")) as other,
    ):
        sessions = [await ask(one) for _ in urls]
        assert sorted(number for number, _ in sessions) == [0, 1, 2]
        for number, [cookie] in sessions:
            for running in (one, other, other):
                assert await ask(running, f"Cookie: a=b; {cookie}\r\n") == (number, [])
        assert len((await ask(one, f"Cookie: {cookie}0\r\n"))[1]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("by", ["header:X-Room", "query:room", "ip"])
async def test_a_hash_moves_only_the_callers_of_a_url_that_fails(by):
    async def chosen(running):
        fields = "X-Room: {0}\r\nX-Forwarded-For: 10.0.0.{0}\r\n" if by == "ip" else "X-Room: {0}\r\n"
        return [(await ask(running, fields.format(n), f"/?room={n}"))[0] for n in range(20)]

    with dead_port() as port:
        async with three_backends() as (_, urls):
            one, other = (
                to(*each, route=f"sticky: '{by}'") + "trusted_proxies: [127.0.0.1]"
                for each in (urls, [f"http://127.0.0.1:{port}", *reversed(urls)])
            )
            async with gateway(one) as first, gateway(other) as second:
                numbers = await chosen(first)
                assert len(set(numbers)) > 1
                assert await chosen(second) == numbers


async def test_a_session_whose_url_fails_gets_one_new_cookie():
    with dead_port() as port:
        async with (
            three_backends() as (_, urls),
            gateway(to(f"http://127.0.0.1:{port}", urls[0], route="sticky: cookie")) as running,
        ):
            number, [cookie] = await ask(running)
            assert await ask(running, f"Cookie: {cookie}\r\n") == (number, [])


async def test_a_closed_keep_alive_connection_does_not_move_a_session():
    async def hang_up(reader, writer):
        raise ConnectionError

    async with three_backends() as (backends, urls), gateway(to(*urls, route="sticky: cookie")) as running:
        number, [cookie] = await ask(running)
        backends[number].answers.insert(0, hang_up)
        assert await ask(running, f"Cookie: {cookie}\r\n") == (number, [])
