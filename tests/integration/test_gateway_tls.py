"""TLS on both sides of a gateway: to its callers, and to a store that authenticates its clients."""

import json
import ssl
import subprocess
import sys
import urllib.request

import pytest
from limits import parse
from limits.strategies import MovingWindowRateLimiter

from kvstore.apps.limits_storage import KvStorage
from kvstore.base.config import ConfigError
from kvstore.cli.apps.gateway import new_token as new_gateway_token
from kvstore.cli.security.access import new_token
from kvstore.client import Client
from kvstore.gateway.config.loading import Source, load
from tests.support.certificates import Certificates
from tests.support.gateway_process import WAIT_S, gateway, service, slow_down_limiters, to
from tests.support.processes import until

TLS = "tls: {certificate: certs/gw.crt, key: certs/gw.key}\n"


def test_callers_speak_tls_and_the_certificate_is_renewed_without_a_restart(tmp_path):
    made = Certificates(tmp_path / "certs")
    made.node("gw", days=3)
    trust = ssl.create_default_context(cafile=made.ca)
    with service("users") as users, gateway(tmp_path, TLS + to(users.url)) as running:
        # The body is too large to be buffered, so it is streamed.
        upload = urllib.request.Request(f"https://127.0.0.1:{running.port}/a", bytes(9 << 20))
        with urllib.request.urlopen(upload, context=trust, timeout=WAIT_S) as answer:
            assert answer.read() == b"users"
        assert users.last_headers["X-Forwarded-Proto"] == "https"
        assert running.ask("/plain")[0] == 400
        assert users.asked == ["/a"]

        assert "gw.crt expires in 3 days" in running.readiness()["warnings"][0]
        assert b'kvgateway_certificate_expires_seconds{setting="tls"} 25' in running.admin("/metrics")[1]
        made.node("gw")
        until(lambda: running.readiness()["warnings"] == [])
        shown = ssl.get_server_certificate(("127.0.0.1", running.port))
        assert shown == (made.directory / "gw.crt").read_text()


@pytest.mark.parametrize("text", [TLS, "store: ['a:1']\nstore_tls: certs/gw.crt\n"])
def test_a_missing_file_is_named_before_anything_starts(tmp_path, text):
    file = tmp_path / "gateway.yaml"
    file.write_text(text + to("http://127.0.0.1:9"))
    with pytest.raises(ConfigError, match=f"tls: {tmp_path}/certs/gw.crt: No such file"):
        load(Source(str(file), {}))


@pytest.fixture
def demo():
    options = ["--secure", "--gateway", "--nodes", "1", "--shards", "1", "-o", "jsonl"]
    with subprocess.Popen(
        [sys.executable, "-m", "kvstore.cli", "demo", *options], stdout=subprocess.PIPE
    ) as running:
        try:
            yield json.loads(running.stdout.readline())
        finally:
            running.terminate()


@pytest.mark.slow
def test_gateways_and_limits_work_on_a_secured_store_with_the_documented_grants(demo, tmp_path, monkeypatch):
    slow_down_limiters(monkeypatch, tmp_path)
    own = urllib.request.Request(f"{demo['gateway']['url']}/api/v1/x")
    own.add_header("Authorization", f"Bearer {demo['gateway']['token']}")
    with urllib.request.urlopen(own, timeout=WAIT_S) as answer:
        assert json.load(answer)["path"] == "/api/v1/x"

    [endpoint] = demo["endpoints"]
    address = endpoint.removeprefix("https://")
    token, hashes = new_token("gw")
    with Client(endpoint, tls=demo["ca"], token=demo["token"], timeout=WAIT_S) as admin:
        admin.fetch("PUT", "/v1/roles/gw", {"grants": ["gateway", "limit"]})
        admin.fetch("PUT", "/v1/users/gw", {"roles": ["gw"], "tokens": hashes})
        secret, _ = new_gateway_token(admin, ["/*"], "2/hour", None)
    with service("users") as users:
        config = f"store: ['{address}']\nstore_tls: {demo['ca']}\nstore_token: {token}\n"
        with gateway(
            tmp_path, config + to(users.url).replace("auth: none", "idempotency: optional")
        ) as running:
            headers = {"Authorization": f"Bearer {secret}", "Idempotency-Key": "once"}
            assert [running.ask("/a", "POST", **headers)[0] for _ in range(3)] == [200, 200, 429]
            assert users.asked == ["/a"]
            assert running.readiness()["warnings"] == []

    limiter = MovingWindowRateLimiter(KvStorage(f"kvstore://{address}", tls=demo["ca"], token=token))
    assert [limiter.hit(parse("1/hour"), "ann") for _ in range(2)] == [True, False]
