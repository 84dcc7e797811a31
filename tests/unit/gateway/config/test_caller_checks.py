import pytest

from kvstore.base.config import ConfigError
from kvstore.gateway.config.reading import parse
from tests.support.gateway import to


@pytest.mark.parametrize(
    ("jwt", "route", "named"),
    [
        ("{keys: k, issuer: a, audience: b}", "scopes: [a]", "scopes: expected auth: jwt"),
        ("{keys: k}", "", "jwt: expected 'issuer' and 'audience', or tokens for other applications"),
        ("{keys: k, issuer: a, audience: []}", "", "jwt: expected 'audience'"),
        ("{keys: k, issuer: a, audience: null}", "", "jwt: expected 'audience'"),
        ("{keys: k, issuer: [a, ' '], audience: b}", "", "jwt: expected 'issuer',"),
        ("{keys: k, issuer: {a: b}}", "", "jwt.issuer: expected a string or a list"),
        ("{keys: k, issuer: a, audience: b, claims: [exp]}", "", "jwt.claims: .*'exp'"),
        ("[{keys: k, issuer: a, audience: b}, {keys: l, audience: b}]", "", r"jwt\[1\]: expected 'issuer'"),
        (
            "[{keys: k, issuer: a, audience: b}, {keys: l, issuer: [b, a], audience: b}]",
            "",
            r"jwt\[1\].issuer: .*'a' again",
        ),
    ],
)
def test_a_wrong_setting_is_refused_by_name(jwt, route, named):
    with pytest.raises(ConfigError, match=named):
        parse(to("http://b", route=route) + f"jwt: {jwt}", "gateway.yaml", {})


def test_claims_without_a_passport_get_a_warning():
    settings = parse(
        to("http://b") + "jwt: {keys: k, issuer: a, audience: b, claims: [email]}", "gateway.yaml", {}
    )
    assert "KVGATEWAY_PASSPORT_KEYS" in settings.warnings()[0]


@pytest.mark.parametrize("setting", ["issuer", "audience"])
def test_a_blank_variable_turns_no_check_of_tokens_off(setting):
    variables = {f"KVGATEWAY_JWT_{name}": "a" for name in ("KEYS", "ISSUER", "AUDIENCE")}
    with pytest.raises(ConfigError, match=f"jwt: expected '{setting}'"):
        parse(to("http://b"), "gateway.yaml", variables | {f"KVGATEWAY_JWT_{setting.upper()}": ""})
