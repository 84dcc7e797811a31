from __future__ import annotations

import pytest

from kvstore.base.config import ConfigError
from kvstore.gateway.config.reading import parse
from tests.support.gateway import to


@pytest.mark.parametrize(
    ("jwt", "route", "named"),
    [
        ("{keys: k}", "scopes: [a]", "scopes: expected auth: jwt"),
        ("{keys: k, audience: []}", "", "jwt.audience: expected at least one"),
        ("{keys: k, issuer: {a: b}}", "", "jwt.issuer: expected a string or a list"),
        ("{keys: k, claims: [exp]}", "", "jwt.claims: .*'exp'"),
        ("[{keys: k, issuer: a}, {keys: l}]", "", r"jwt\[1\]: expected 'issuer'"),
        ("[{keys: k, issuer: a}, {keys: l, issuer: [b, a]}]", "", r"jwt\[1\].issuer: .*'a' again"),
    ],
)
def test_a_wrong_setting_is_refused_by_name(jwt, route, named):
    with pytest.raises(ConfigError, match=named):
        parse(to("http://b", route=route) + f"jwt: {jwt}", "gateway.yaml", {})


def test_claims_without_a_passport_get_a_warning():
    settings = parse(to("http://b") + "jwt: {keys: k, claims: [email]}", "gateway.yaml", {})
    assert "KVGATEWAY_PASSPORT_KEYS" in settings.warnings()[0]
