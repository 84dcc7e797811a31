"""What the claims of a JSON Web Token mean for scopes, tiers and passports."""

import json
import time
from base64 import b64decode, urlsafe_b64encode
from contextlib import asynccontextmanager

import jwt
import pytest

from kvstore.errors import Unauthenticated
from kvstore.gateway.config.reading import parse
from kvstore.gateway.jwks import JwtKeys
from kvstore.gateway.steps.claims import ClaimReader
from kvstore.gateway.steps.jwt import JwtVerifier
from tests.support.gateway import backend, gateway, to
from tests.support.http_socket import get, status_of

SECRET = b"s" * 48
SIGNER = jwt.Key.load(SECRET, "HS256")
ANN = {"iss": "id", "aud": "api", "sub": "ann"}


@asynccontextmanager
async def guarded(route):
    """Yields the backend, and a function that sends a token with the given claims and returns the status."""
    verifier = JwtVerifier(["HS256"], ("id",), ("api",), ClaimReader(scope="groups", splits_scopes=False))
    verifier.set_keys(json.dumps({"keys": [{"kty": "oct", "k": urlsafe_b64encode(SECRET).decode()}]}))

    async def ask(**claims):
        token = jwt.encode({**ANN, "exp": time.time() + 600, **claims}, SIGNER)
        fields = f"Authorization: Bearer {token}\r\nX-Passport: forged\r\nConnection: close\r\n"
        return status_of(await running.exchange(get("/", fields.encode())))

    async with backend() as behind:
        config = to(behind.url, route=route).replace("auth: none", "auth: jwt")
        async with gateway(
            config + "jwt: {keys: k, issuer: id, audience: api, scope_claim: groups}", verifier
        ) as running:
            yield behind, ask


@pytest.mark.parametrize(
    ("needed", "groups", "status"),
    [
        ("Admin", ["Admin"], 200),
        ("Admin", "Former Admin", 403),
        ("Former Admin", "Former Admin", 200),
        ("Admin", ["Former Admin"], 403),
        ("Admin", [["x", "Admin"], {"a": "x Admin y"}], 403),
        ("Domain Admins", ["Domain Admins"], 200),
        ("Domain Admins", ["Domain", "Admins"], 403),
        ("7", [7], 200),
        ("None", [None], 403),
    ],
)
async def test_an_item_of_a_list_is_one_scope(needed, groups, status):
    async with guarded(f"scopes: ['{needed}']") as (_, ask):
        assert await ask(groups=groups) == status


async def test_a_plain_passport_names_the_user_and_no_part_of_a_group():
    async with guarded("passport: plain") as (behind, ask):
        assert await ask(sub=42, tier=2, groups=["a", "Former Admin", "x\tAdmin"]) == 200
        who = json.loads(b64decode(behind.fields()["x-passport"], validate=True))
        assert who == {"user_id": "42", "sub": "42", "auth": "jwt", "scope": "a", "tier": "2"}


async def test_an_anonymous_caller_has_no_plain_passport():
    async with backend() as behind, gateway(to(behind.url) + "passport: plain") as running:
        await running.exchange(get("/", b"X-Passport: forged\r\nConnection: close\r\n"))
        assert "x-passport" not in behind.fields()


def test_a_path_leads_through_names_that_hold_dots():
    reader = ClaimReader("user.id", "access.my.app.roles", "https://a.example/plan", ["user.mail", "no.such"])
    claims = {"user": {"id": 7, "mail": None}, "access": {"my.app": {"roles": ["a", "b"]}}}
    who = reader.principal(claims | {"https://a.example/plan": "gold"}, "")
    assert (who.subject, who.scope, who.tier, who.claims) == ("7", "a b", "gold", '{"user.mail": null}')


@pytest.mark.parametrize("subject", [None, "", True, 1.5, ["ann"], {"id": 1}])
def test_a_token_without_the_chosen_subject_is_refused_by_name(subject):
    with pytest.raises(Unauthenticated, match="'uid'"):
        ClaimReader("uid").principal({"sub": "ann", "uid": subject}, "")


def test_a_claim_that_is_an_object_gets_one_warning(caplog):
    reader = ClaimReader(scope="realm_access")
    for _ in range(2):
        assert not reader.principal({"sub": "ann", "realm_access": {"roles": ["a"]}}, "").scope
    assert caplog.text.count("realm_access") == 1


def verify(settings, **claims):
    section = f"jwt: {{keys: k, issuer: id, audience: api, algorithms: [HS256], {settings}}}"
    keys = json.dumps({"keys": [{"kty": "oct", "k": urlsafe_b64encode(SECRET).decode()}]})
    verifier = JwtKeys(None, None, None).configure(parse(to("http://b") + section, "f", {}).jwt, keys)
    return verifier.verify(jwt.encode({**ANN, "exp": 100, **claims}, SIGNER), 0)


@pytest.mark.parametrize(
    ("claim", "split", "scope", "is_warned_of"),
    [
        ("scope", "null", "Former Admin", False),
        ("scp", "null", "Former Admin", False),
        ("scope", "false", "", False),
        ("entitlements", "null", "", True),
        ("groups", "null", "", True),
        ("roles", "true", "Former Admin", False),
        ("permissions", "false", "", False),
    ],
)
def test_by_default_only_the_scopes_of_oauth_are_split(claim, split, scope, is_warned_of, caplog):
    who = verify(f"scope_claim: {claim}, split_scopes: {split}", **{claim: "Former Admin"})
    assert (who.scope, "set split_scopes" in caplog.text) == (scope, is_warned_of)


@pytest.mark.parametrize("tiers", [["pro", "banned"], {"name": "banned"}, [["banned"]]])
def test_a_token_whose_tier_is_not_one_value_is_refused(tiers):
    assert verify("tier_claim: plan", plan=["pro"]).tier == "pro"
    with pytest.raises(Unauthenticated, match="'plan' is not one tier; set tier_claim"):
        verify("tier_claim: plan", plan=tiers)


def test_another_claim_may_name_the_audience():
    assert verify("audience_claim: client_id", aud="other", client_id="api").subject == "ann"
    for claims in ({}, {"client_id": "other"}):
        with pytest.raises(Unauthenticated, match="'client_id' names no audience"):
            verify("audience_claim: client_id", **claims)
