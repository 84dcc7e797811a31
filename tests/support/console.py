"""Chromium for the console's tests, and a cluster with something to see on every page."""

import base64
import hashlib
import json
import shutil
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from re import Pattern
from typing import Any
from urllib.parse import quote

import redis
from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium")
"""The shell has the same engine, and takes a third of the processor time."""
MARKUP = "<img src=x onerror=document.title='run'><script>document.title='run'</script>"
PAGES = {
    "overview": "Healthy",
    "keys": "config/",
    "key?key=config/checkout": '"currency"',
    "keys?prefix=config/": '"currency"',
    "keys?find=checkout": "config/checkout",
    "keys?prefix=_etcd/{etcd}/registry/": "replicas",
    "redis": "zset",
    "redisKey?key=events": "signup",
    "leases": "worker-1",
    "lease?id=worker-1": "workers/1",
    "locks": "nightly-report",
    "locks?elections=1": "10.0.0.7",
    "policies": "api-minute",
    "caches": "64MiB",
    "experiments": "button",
    "tokens": "billing",
    "activity": "Hot keys",
    "queues": "invoices",
    "queue?name=invoices&waiting=1": "1001",
    "activity?usage=keys": "config/",
    "audit?match=banner": "experiment set",
}
"""The address of each page, and a text that it shows once it has loaded what `furnish` wrote."""


@contextmanager
def chromium() -> Iterator[Browser]:
    # The browser can reach nothing but the test's servers.
    arguments = [
        "--no-proxy-server",
        "--host-resolver-rules=MAP *.example 127.0.0.1, MAP balancer 127.0.0.1, "
        "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    ]
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=CHROMIUM, args=arguments)


class Api:
    """Plain requests to one node. A body that is not bytes is sent as JSON."""

    def __init__(self, url: str, token: str | None = None) -> None:
        self.url = url
        self._headers = {} if token is None else {"Authorization": f"Bearer {token}"}

    def __call__(self, method: str, target: str, body: Any = None, media: str = "application/json") -> Any:
        content = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        headers = self._headers | {"Content-Type": media, "KV-Timeout": "30s"}
        request = urllib.request.Request(self.url + target, content, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=60) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            error.add_note(error.read().decode())
            raise


def shows(page: Page, text: str | Pattern[str]) -> None:
    expect(page.locator("main")).to_contain_text(text)


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).last.click()


def put(api: Api, key: bytes, value: bytes) -> int:
    op = {
        "op": "put",
        "key_b64": base64.b64encode(key).decode(),
        "value_b64": base64.b64encode(value).decode(),
    }
    return api("POST", "/v1/batch", {"ops": [op]})["results"][0]["revision"]


def stored(api: Api, key: bytes) -> dict[str, Any] | None:
    """The key's item, with its value as bytes; None if it is absent."""
    [item] = api("POST", "/v1/batch", {"ops": [{"op": "get", "key_b64": base64.b64encode(key).decode()}]})[
        "results"
    ]
    if item["status"] == 404:
        return None
    return item | {
        "value": item["value"].encode() if "value" in item else base64.b64decode(item["value_b64"])
    }


def edit(page: Page, text: str) -> None:
    press(page, "Edit")
    page.get_by_role("textbox", name="Value").fill(text)


def save(page: Page) -> None:
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_have_count(0)


LONG_NAME = "reports/" + "-".join(["quarterly-sales-by-region"] * 12) + ".csv"


def row_with(within: Page | Locator, text: str) -> Locator:
    return within.get_by_role("row").filter(has_text=text)


def bury(api: Api, queue: str, value: str, error: str = "failed") -> None:
    """Add a dead letter to a queue in which no job waits."""
    path = f"/v1/queues/{quote(queue, safe='')}"
    api("POST", f"{path}/items", value.encode())
    token = api("POST", f"{path}/take?max_deliveries=1")["token"]
    api("POST", f"{path}/{token}/release?error={quote(error, safe='')}")


def furnish_redis(url: str) -> None:
    with redis.Redis.from_url(url) as client:
        client.set("session:ann", '{"cart": [7, 9]}', ex=7200)
        client.hset("user:ann", mapping={"name": "Ann", "plan": "pro"})
        client.rpush("jobs", *(f"job-{number}" for number in range(60)))
        client.sadd("online", "ann")
        client.zadd("scores", {"ann": 12.5})
        client.xadd("events", {"kind": "signup", "user": "ann"})


def furnish(api: Api) -> None:
    api("PUT", f"/v1/kv/{LONG_NAME}", b"region,total\nnorth,12\n" * 40, "text/csv")
    item = [base64.b64encode(each).decode() for each in (b"registry/web", b'{"replicas": 3}')]
    api("POST", "/v1/etcd/import", {"items": [item]})
    for retries in (1, 2, 3):
        checkout = {"currency": "EUR", "retries": retries, "providers": ["card", "invoice"], "limit": 2500}
        api("PUT", "/v1/kv/config/checkout", checkout)
    for key in ("config/mail", "orders/1001", "orders/1002", "users/ann", "users/bob", "motd", "visits"):
        api("PUT", f"/v1/kv/{key}", b"1", "text/plain")
    api("PUT", "/v1/kv/maintenance?ttl=2h", b"soon", "text/plain")
    for number in (1, 2):
        api("POST", "/v1/leases", {"id": f"worker-{number}", "ttl": f"{number}h"})
        api("PUT", f"/v1/kv/workers/{number}?lease=worker-{number}", b"idle", "text/plain")
    api("POST", "/v1/locks/nightly-report", {"ttl": "1h", "value": "batch-host-3"})
    api("POST", "/v1/queues/invoices/items", b"1001")
    api("POST", "/v1/elections/scheduler", {"ttl": "1h", "value": "10.0.0.7"})
    policy = {"by": "user", "rate": 100, "period": "minute", "endpoints": ["POST /api/*"]}
    api("PUT", "/v1/limits/policies/api-minute", policy | {"rates": {"tier:premium": 1000}})
    api("PUT", "/v1/limits/policies/logins", {"by": "ip", "rate": 1, "period": "hour"})
    api("PUT", "/v1/caches/html", {"capacity": "64MiB", "ttl": "10m"})
    api("PUT", "/v1/caches/html/home", b"<h1>Home</h1>", "text/html")
    variants = {"old": 50, "green": {"weight": 50, "value": "#0a0"}}
    experiment = {"variants": variants, "traffic": "20%", "target": {"country": {"in": ["de", "at"]}}}
    api("PUT", "/v1/experiments/button", experiment | {"force": {"green": ["ann"]}})
    api("PUT", "/v1/experiments/banner", {"enabled": False})
    digest = hashlib.sha256(b"secret").hexdigest()
    terms = {"rate_limit": 100, "period": "minute", "expires_at": None, "allowed_routes": ["GET /api/*"]}
    api("PUT", f"/v1/kv/_gateway/tokens/{digest}", {"api_key": f"sha256:{digest}", **terms})
    api("PUT", f"/v1/kv/_gateway/names/{digest}", b"billing", "text/plain")
