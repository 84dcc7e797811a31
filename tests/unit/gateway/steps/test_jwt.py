"""Identifying the caller: the gateway verifies JSON Web Tokens, and sends passports to backends."""

import asyncio
import hmac
import json
from base64 import b64decode, urlsafe_b64encode
from contextlib import asynccontextmanager

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from jwt.algorithms import ECAlgorithm, RSAAlgorithm

from kvstore.errors import KvError, Unauthenticated
from kvstore.gateway import passport, settings
from kvstore.gateway.backends.breaker import Breaker
from kvstore.gateway.backends.target import Target
from kvstore.gateway.call import Principal
from kvstore.gateway.jwks import JwtKeys
from kvstore.gateway.problems import StoreUnavailable
from kvstore.gateway.steps.identity_headers import proxy_state
from kvstore.gateway.steps.jwt import JwtVerifier
from tests.support.gateway import backend, gateway, to
from tests.support.http_socket import get, problem_of, status_of

NOW = 1_700_000_000
CLAIMS = {"sub": "ann", "iss": "https://id", "aud": "api", "exp": NOW + 100, "tier": "gold", "scope": ["a"]}
RSA_KEY = rsa.generate_private_key(65537, 2048)
EC_KEY = ec.derive_private_key(12345, ec.SECP256R1())
"""Not random: older versions of PyJWT write an invalid JWK if a coordinate begins with a zero byte."""
JWKS = json.dumps(
    {
        "keys": [
            json.loads(RSAAlgorithm.to_jwk(RSA_KEY.public_key())) | {"kid": "r1"},
            json.loads(ECAlgorithm.to_jwk(EC_KEY.public_key())) | {"kid": "e1"},
        ]
    }
).encode()


def token(claims=None, key=RSA_KEY, algorithm="RS256", kid="r1", **changed):
    whole = {name: value for name, value in ((claims or CLAIMS) | changed).items() if value is not None}
    signer = None if key is None else jwt.Key.load(key, algorithm)
    return jwt.encode(whole, signer, algorithm=algorithm, headers={"kid": kid} if kid else {})


@pytest.fixture
def verifier():
    verifier = JwtVerifier(["RS256", "ES256"], ("https://id",), ("api",))
    verifier.set_keys(JWKS)
    return verifier


def test_good_tokens_name_their_subject(verifier):
    who = Principal("ann", "jwt", scope="a", tier="gold")
    assert verifier.verify(token(), NOW) == who
    assert verifier.verify(token(), NOW + 50) == who
    assert verifier.verify(token(aud=["other", "api"]), NOW) == who
    assert verifier.verify(token(key=EC_KEY, algorithm="ES256", kid="e1"), NOW) == who


@pytest.mark.parametrize(
    "bad",
    [
        "",
        "a.b.c",
        token(aud="other"),
        token(aud=None),
        token(aud="ap"),
        token(aud=["other", ["api"]]),
        token(aud={"api": 1}),
        token(iss="https://evil"),
        token(iss="https://i"),
        token(iss=None),
        token(exp=None),
        token(sub=None),
        token(sub=""),
        token(kid="unknown"),
        token(kid=None),
        token(exp=NOW - 11),
        token(nbf=NOW + 60),
        token(key=rsa.generate_private_key(65537, 2048)),
        token(key="x" * 64, algorithm="HS256"),
        token(key=None, algorithm="none"),
        token(pad="x" * 10_000),
        token()[:-4] + "AAAA",
    ],
    ids=lambda _: "token",  # signatures differ between the workers
)
def test_bad_tokens_are_refused(verifier, bad):
    with pytest.raises(Unauthenticated):
        verifier.verify(bad, NOW)


def test_public_key_is_no_shared_secret():
    verifier = JwtVerifier(["RS256", "HS256"], ("https://id",), ("api",))
    verifier.set_keys(JWKS)
    pem = RSA_KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    parts = ({"alg": "HS256", "kid": "r1"}, CLAIMS)
    content = b".".join(urlsafe_b64encode(json.dumps(each).encode()).rstrip(b"=") for each in parts)
    signature = urlsafe_b64encode(hmac.digest(pem, content, "sha256")).rstrip(b"=")
    with pytest.raises(Unauthenticated):
        verifier.verify((content + b"." + signature).decode(), NOW)


def test_remembered_token_still_ends(verifier):
    verifier.verify(token(), NOW)
    with pytest.raises(Unauthenticated, match="expired"):
        verifier.verify(token(), NOW + 111)
    verifier.set_keys(json.dumps({"keys": json.loads(JWKS)["keys"][1:]}).encode())
    with pytest.raises(Unauthenticated):
        verifier.verify(token(), NOW)


OTHER_KEY = rsa.generate_private_key(65537, 2048)


def jwk(key, **fields):
    made = json.loads(RSAAlgorithm.to_jwk(key.public_key()))
    return {name: value for name, value in made.items() if name != "key_ops"} | fields


def is_accepted(keys, bearer):
    verifier = JwtVerifier(["RS256", "PS256"], ("https://id",), ("api",))
    verifier.set_keys(json.dumps({"keys": keys}).encode())
    try:
        return verifier.verify(bearer, NOW).subject == "ann"
    except Unauthenticated:
        return False


@pytest.mark.parametrize(
    "fields", [{"use": "enc"}, {"key_ops": ["encrypt"]}, {"alg": "PS256"}, {"alg": "RSA-OAEP"}]
)
def test_a_key_for_another_purpose_verifies_nothing_and_hides_no_other(fields):
    keys = [jwk(RSA_KEY, kid="r1", use="sig", alg="RS256"), jwk(OTHER_KEY, kid="r1", **fields)]
    assert is_accepted(keys, token())
    assert not is_accepted(keys, token(key=OTHER_KEY))
    assert not is_accepted(keys, token(algorithm="PS256"))


@pytest.mark.parametrize(("of_keys", "of_token"), [({"kid": "k"}, "k"), ({}, None), ({}, "k")])
def test_keys_with_the_same_id_or_none_are_all_tried(of_keys, of_token):
    keys = [jwk(RSA_KEY, **of_keys), {"kty": "RSA", "n": 3}, jwk(OTHER_KEY, **of_keys)]
    assert is_accepted(keys, token(kid=of_token))
    assert is_accepted(keys, token(key=OTHER_KEY, kid=of_token))


def test_a_private_key_in_the_document_verifies_by_its_public_half():
    assert is_accepted([json.loads(RSAAlgorithm.to_jwk(RSA_KEY)) | {"key_ops": None}], token())


@pytest.mark.parametrize(
    "content", [b"", b"[]", b"{}", b'{"keys":[]}', b'{"keys":[{}]}', b"\xff", b'{"keys":3}']
)
def test_broken_keys_are_refused_and_the_old_ones_stay(verifier, content):
    with pytest.raises(ValueError, match="JWKS"):
        verifier.set_keys(content)
    assert verifier.verify(token(), NOW).subject == "ann"


# --- passports -----------------------------------------------------------------------------------

KEYS = "new:0123456789abcdef,old:fedcba9876543210"


def test_passport_is_read_by_any_holder_of_the_key():
    made = passport.sign({"sub": "ann"}, passport.parse_keys(KEYS), NOW + 0.5)
    assert passport.read(made, keys=KEYS, now_s=NOW) == {
        "sub": "ann",
        "iat": NOW,
        "exp": NOW + 60,
        "kid": "new",
    }
    of_old = passport.sign({"sub": "ann"}, passport.parse_keys("old:fedcba9876543210"), NOW)
    assert passport.read(of_old, keys=KEYS, now_s=NOW)["sub"] == "ann"


def test_passport_that_proves_nothing():
    good = passport.sign({"sub": "ann"}, passport.parse_keys(KEYS), NOW)
    content, _, signature = good.partition(".")
    forged = urlsafe_b64encode(json.dumps({"sub": "eve", "iat": NOW, "exp": NOW + 60, "kid": "new"}).encode())
    wrong = (f"{content}.", f"{forged.decode()}.{signature}", good + "x", good + "\udcff")
    for bad in ("", ".", "a.b", "é.é", content, *wrong):
        with pytest.raises(passport.NoPassport):
            passport.read(bad, keys=KEYS, now_s=NOW)
    for now_s in (NOW - 6, NOW + 66):
        with pytest.raises(passport.NoPassport):
            passport.read(good, keys=KEYS, now_s=now_s)
    with pytest.raises(passport.NoPassport):
        passport.read(good, keys="other:0123456789abcdef", now_s=NOW)


@pytest.mark.parametrize(
    "text", ["", "a", "a:short", ":0123456789abcdef", "a:0123456789abcdef,a:0123456789abcdef"]
)
def test_keys_of_passports_are_pairs(text):
    with pytest.raises(ValueError, match="expected id:secret"):
        passport.parse_keys(text)


def test_proxy_state_has_four_parts():
    who = Principal("a:b", "jwt", country="at")
    assert b64decode(proxy_state(who, "Mozilla/5.0 (iPhone; x)")) == b"authenticated:a%3Ab:at:ios"
    assert b64decode(proxy_state(None, "curl")) == b"anonymous:::other"


def test_users_of_two_issuers_differ_in_their_proxy_state():
    who = Principal("1001", "jwt", issuer="https://id")
    assert b64decode(proxy_state(who, "")) == b"authenticated:https%3A%2F%2Fid%231001::other"


# --- through a gateway ---------------------------------------------------------------------------


class Ann:
    def verify(self, token, now_s):
        if token != "good":
            raise Unauthenticated("not good")
        return Principal("ann", "jwt")


async def test_service_gets_a_passport_and_no_credentials():
    async with backend() as behind:
        config = (
            to(behind.url).replace("auth: none", "auth: jwt") + "jwt: {keys: x, issuer: id, audience: api}\n"
        )
        async with gateway(config, Ann(), {"KVGATEWAY_PASSPORT_KEYS": KEYS}) as running:
            last = b"Connection: close\r\n"
            received = await running.exchange(get(more=last))
            assert status_of(received) == 401
            assert b"WWW-Authenticate: Bearer\r\n" in received
            assert status_of(await running.exchange(get(more=last + b"Authorization: Bearer bad\r\n"))) == 401
            assert not behind.requests
            credentials = b"Authorization: Bearer good\r\nX-Passport: forged\r\n"
            assert status_of(await running.exchange(get(more=last + credentials))) == 200
            fields = behind.fields()
            assert "authorization" not in fields
            content = fields["x-passport"].partition(".")[0]
            issued_s = json.loads(b64decode(content + "=="))["iat"]
            who = passport.read(fields["x-passport"], keys=KEYS, now_s=issued_s)
            assert (who["sub"], who["auth"], who["req"]) == ("ann", "jwt", fields["x-request-id"])


def published(*keys):
    body = json.dumps({"keys": keys}).encode()
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


@asynccontextmanager
async def with_issuer(*answers):
    """A gateway with keys from a URL. Provides a function from token to status, and the issuer."""
    loop = asyncio.get_running_loop()
    keys = JwtKeys(lambda url: Target(loop, url, Breaker(99, 0, 0)), loop.time, loop.call_later)
    async with backend(*answers) as issuer, backend() as behind:
        verifier = keys.configure(settings.JwtSettings(issuer.url, "https://id", "api"), None)
        config = (
            to(behind.url).replace("auth: none", "auth: jwt") + "jwt: {keys: x, issuer: id, audience: api}\n"
        )
        async with gateway(config, verifier) as running:

            async def status(**how):
                fields = f"Connection: close\r\nAuthorization: Bearer {token(exp=2**40, **how)}\r\n"
                return status_of(await running.exchange(get(more=fields.encode())))

            keys.fetch()
            yield status, issuer
        keys.stop()


@pytest.mark.parametrize("kid", ["r2", "r1"])
async def test_the_first_tokens_of_a_rotated_key_wait_for_one_fetch(kid, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.jwks.UNKNOWN_KEY_S", 3600)
    answers = published(jwk(RSA_KEY, kid="r1")), published(jwk(OTHER_KEY, kid=kid))
    async with with_issuer(*answers) as (status, issuer):
        assert await status() == 200
        assert await asyncio.gather(*(status(key=OTHER_KEY, kid=kid) for _ in range(5))) == [200] * 5
        assert [await status(kid=f"made-up-{number}") for number in range(3)] == [401] * 3
        assert len(issuer.requests) == 2


async def test_the_request_for_keys_has_a_user_agent():
    async with with_issuer(published(jwk(RSA_KEY, kid="r1"))) as (status, issuer):
        assert await status() == 200
        assert issuer.fields()["user-agent"].startswith("kvgateway/")


@pytest.mark.slow
async def test_an_issuer_that_hangs_holds_up_no_token_for_ever(monkeypatch):
    async def hang(reader, writer):
        await reader.read()

    monkeypatch.setattr("kvstore.gateway.jwks.TIMEOUT_S", 1.0)
    async with with_issuer(published(jwk(RSA_KEY, kid="r1")), hang) as (status, _):
        assert await status() == 200
        assert (await status(kid="r2"), await status()) == (401, 200)


async def test_without_a_store_tokens_let_nobody_through():
    async with backend() as behind, gateway(to(behind.url).replace("auth: none", "auth: token")) as running:
        received = await running.exchange(get(more=b"Connection: close\r\nAuthorization: Bearer a\r\n"))
        assert problem_of(received)["code"] == "store-unavailable"
        assert not behind.requests


def test_errors_of_verifiers_are_answers():
    assert issubclass(StoreUnavailable, KvError)
