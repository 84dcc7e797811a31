"""Tests of the shop, with the fixtures `kv`, `kv_node` and `kv_flags` that kvstore adds to pytest."""

import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from http.client import HTTPConnection
from pathlib import Path

import pytest
import uvicorn
import yaml
from shop import create_app

from kvstore.gateway import passport

KEYS = "test:a-secret-only-for-tests"


@pytest.fixture
def ask(kv, monkeypatch):
    """Runs the shop, and returns a function that calls it as the gateway does."""
    monkeypatch.setenv("KVGATEWAY_PASSPORT_KEYS", KEYS)
    for name, policy in yaml.safe_load(Path(__file__).with_name("limits.yaml").read_text()).items():
        kv.fetch("PUT", f"/v1/limits/policies/{name}", policy)
    kv.put("stock/tea", "5")

    def ask(method, path, user="ann"):
        signed = passport.sign({"sub": user}, passport.parse_keys(KEYS), datetime.now(UTC).timestamp())
        with closing(HTTPConnection(*listener.getsockname(), timeout=30)) as connection:
            connection.request(method, path, headers={"X-Passport": signed} if user else {})
            response = connection.getresponse()
            return response.status, json.load(response)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(create_app, factory=True, log_level="warning"))
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        yield ask
        server.should_exit = True
        thread.join()


def test_a_caller_needs_a_passport(ask):
    assert ask("GET", "/prices/tea", user=None)[0] == 401


def test_a_price_is_cached_and_needs_no_store(ask, kv_node):
    assert ask("GET", "/prices/tea") == ask("GET", "/prices/tea")
    kv_node.kill()
    assert ask("GET", "/prices/tea")[1]["cents"] == 300


def test_a_premium_user_may_order_more(ask, kv):
    kv.put("tiers/bob", "premium")
    assert [ask("POST", "/orders/tea", "ann")[0] for _ in range(3)] == [200, 200, 429]
    assert [ask("POST", "/orders/tea", "bob")[0] for _ in range(3)] == [200, 200, 200]


def test_a_sale_halves_the_price(ask, kv_flags):
    assert ask("POST", "/orders/tea") == (200, {"cents": 300, "left": 4})
    kv_flags({"sale": True})
    assert ask("POST", "/orders/tea") == (200, {"cents": 150, "left": 3})


def test_no_item_is_sold_twice(ask):
    with ThreadPoolExecutor(8) as threads:
        statuses = threads.map(lambda user: ask("POST", "/orders/tea", user)[0], "abcdefgh")
    assert sorted(statuses) == [200] * 5 + [409] * 3
