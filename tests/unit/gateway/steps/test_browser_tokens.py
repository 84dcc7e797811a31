"""Tokens in a WebSocket's subprotocols or in the query, which the backend must not see."""

from contextlib import asynccontextmanager

import aiohttp
import pytest

from kvstore.errors import Unauthenticated
from kvstore.gateway.call import Principal
from tests.support.gateway import gateway, to
from tests.support.web_service import web_service


class OneToken:
    def verify(self, token, now_s):
        if token != "s3cret":
            raise Unauthenticated("unknown")
        return Principal("ann", "jwt")


@asynccontextmanager
async def guarded(place):
    async with web_service() as service, aiohttp.ClientSession() as session:
        config = to(service.url, route=f"token_from: {place}").replace("auth: none", "auth: jwt")
        async with gateway(config + "jwt: {keys: k, issuer: id, audience: api}", OneToken()) as running:
            yield service, session, f"http://127.0.0.1:{running.port}/"


@pytest.mark.parametrize(("more", "selected"), [([], "bearer"), (["chat"], "chat")])
async def test_a_token_may_follow_the_subprotocol_bearer(more, selected):
    async with guarded("protocol") as (service, session, url):
        async with session.ws_connect(url, protocols=["bearer", "s3cret", *more]) as socket:
            await socket.send_str("hi")
            assert (socket.protocol, await socket.receive_str()) == (selected, "hi")
        assert "s3cret" not in str(service.handshakes)
        for offered in (["bearer", "wrong"], ["bearer"], []):
            with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
                await session.ws_connect(url, protocols=offered)


async def test_a_token_may_be_in_the_query():
    async with guarded("query") as (_, session, url):
        seen = await (await session.get(f"{url}?a=1&access_token=s3cret&my_access_token=2")).json()
        assert (seen["target"], "s3cret" in str(seen)) == ("/?a=1&my_access_token=2", False)
        async with session.ws_connect(f"{url}?access_token=s3cret"):
            pass
        for query in (
            "",
            "access_token=",
            "access_token=s3cret&access_token=s3cret",
            "access_token=a%0D%0Ab",
        ):
            assert (await session.get(f"{url}?{query}")).status == 401
