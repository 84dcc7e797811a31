"""The manual's example of scopes, issuers and claims, in a real gateway."""

import json
import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from kvstore.gateway import passport
from tests.support.gateway_process import gateway, service
from tests.support.pages import yaml_under

PASSPORT_KEYS = "1:a-secret-of-16-characters"
KEYS = {name: rsa.generate_private_key(65537, 2048) for name in ("id", "staff")}


@pytest.fixture(scope="module")
def api():
    with service("api") as running:
        yield running


@pytest.fixture(scope="module")
def running(api, tmp_path_factory):
    directory = tmp_path_factory.mktemp("identity")
    for name, key in KEYS.items():
        (directory / f"{name}.json").write_text(f'{{"keys": [{RSAAlgorithm.to_jwk(key.public_key())}]}}')
    config = yaml_under("gateway/README.md", "Scopes, issuers and claims").replace("http://api:9000", api.url)
    with gateway(directory, config, KVGATEWAY_PASSPORT_KEYS=PASSPORT_KEYS) as process:
        yield process


def bearer(signer="id", **claims):
    usual = {"sub": "ann", "iss": f"https://{signer}.example", "aud": "api", "exp": time.time() + 600}
    token = jwt.encode(usual | claims, jwt.Key.load(KEYS[signer], "RS256"))
    return {"Authorization": f"Bearer {token}"}


@pytest.mark.slow
def test_a_route_needs_all_its_scopes(running):
    status, body = running.ask("/orders", "POST", **bearer(scope="orders:read orders:writer"))
    assert (status, json.loads(body)["error"]) == (403, "insufficient_scope")
    assert running.ask("/orders", "POST", **bearer(scope="orders:write a orders:read"))[0] == 200
    assert running.ask("/orders", "POST", **bearer("staff", scp=["orders:read", "orders:write"]))[0] == 200
    assert running.ask("/orders", "POST")[0] == 401


def test_each_issuer_has_its_own_keys_and_audiences(running):
    for good in (bearer(), bearer(aud=["mobile", "x"]), bearer("staff")):
        assert running.ask("/", **good)[0] == 200
    for bad in (
        bearer("staff", aud="mobile"),
        bearer(iss="https://staff.example"),
        bearer(iss="https://other.example"),
        {"Authorization": "Bearer a.b.c"},
    ):
        assert running.ask("/", **bad)[0] == 401


def test_the_passport_has_the_chosen_claims_and_the_issuer(running, api):
    running.ask("/", **bearer(email="ann@example", org={"id": 7}, phone="1"))
    who = passport.read(api.last_headers["X-Passport"], keys=PASSPORT_KEYS, now_s=time.time())
    assert (who["email"], who["org"], who["iss"]) == ("ann@example", {"id": 7}, "https://id.example")
    assert "phone" not in who


def test_the_token_is_passed_on_only_where_the_route_says_so(running, api):
    sent = bearer()
    for path, passed in (("/legacy/a", sent["Authorization"]), ("/a", None)):
        assert running.ask(path, **sent)[0] == 200
        assert api.last_headers["Authorization"] == passed
