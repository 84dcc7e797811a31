"""A shop behind the gateway, which has checked each caller's token and vouches for it in a passport."""

import os
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated

from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse

from kvstore.apps import AsyncExperiments, AsyncLimiter, AsyncSharedCache, limit_fastapi
from kvstore.client import AsyncClient
from kvstore.errors import KvError, Locked
from kvstore.gateway import passport

CENTS = {"tea": 300, "jam": 450}


@dataclass
class Price:
    cents: int
    looked_up: datetime


def current_user(x_passport: Annotated[str, Header()] = "") -> str:
    keys, now_s = os.environ["KVGATEWAY_PASSPORT_KEYS"], datetime.now(UTC).timestamp()
    try:
        return passport.read(x_passport, keys=keys, now_s=now_s)["sub"]
    except passport.NoPassport:
        raise HTTPException(401, "call the shop through the gateway") from None


User = Annotated[str, Depends(current_user)]


def create_app() -> FastAPI:
    kv = AsyncClient(*os.environ["KVCTL_ENDPOINTS"].split(","))
    flags = AsyncExperiments(kv, on_outage="default")
    cache = AsyncSharedCache(kv, "shop", replicated=True, on_outage="open")

    @asynccontextmanager
    async def lifespan(app: FastAPI):
        async with kv, flags:
            yield

    async def tier_of(user: User) -> str | None:
        tier = await kv.get(f"tiers/{user}")
        return tier and tier.text

    @cache.cached(name="price", ttl="1m")
    async def price_of(item: str) -> Price:
        """Stands for a slow query of a database."""
        if item not in CENTS:
            raise HTTPException(404, "no such item")
        return Price(CENTS[item], datetime.now(UTC))

    app = FastAPI(lifespan=lifespan)
    limited = limit_fastapi(AsyncLimiter(kv), user=current_user, tier=tier_of)

    @app.exception_handler(KvError)
    async def store_failed(request: Request, error: KvError) -> JSONResponse:
        return JSONResponse({"detail": error.title}, 503)

    @app.get("/prices/{item}", dependencies=[Depends(current_user)])
    async def price(item: str) -> Price:
        return await price_of(item)

    @app.post("/orders/{item}", dependencies=[Depends(limited)])
    async def order(item: str, user: User) -> dict[str, int]:
        cents = (await price_of(item)).cents
        if flags.is_enabled("sale", user, default=False):
            cents //= 2
        try:
            async with kv.lock(f"stock/{item}"):
                stock = await kv.get(f"stock/{item}")
                if stock is None or int(stock.value) < 1:
                    raise HTTPException(409, "sold out")
                left = int(stock.value) - 1
                # The condition also stops a process that was paused for so long that it lost the lock.
                await kv.put(f"stock/{item}", str(left), if_revision=stock.revision)
        except Locked:
            raise HTTPException(503, "too many orders of this item at once") from None
        return {"cents": cents, "left": left}

    return app
