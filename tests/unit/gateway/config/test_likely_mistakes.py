"""Settings that are probably mistakes get a warning, and the file stays valid."""

import pytest

from kvstore.gateway.config.reading import parse
from tests.support.gateway import to

PAGE = "pages: {/p: {auth: none, sections: {s: {backend: b, path: '%s'}}}}"


@pytest.mark.parametrize(
    ("route", "top", "said"),
    [
        ("request_headers: {set: {X-T: '${TOKEN}'}}", "", "request_headers.set.X-T: is sent as written"),
        ("cors: {origins: [], methods: [get, '*', PSOT]}", "", "routes[0].cors.methods: 'PSOT'"),
        ("", "cors: {origins: [], methods: [PSOT]}", "cors.methods: 'PSOT'"),
        ("", PAGE % "/me?fields={name}", "sections.s.path: {name} is sent as written"),
        ("", PAGE.replace("auth: none", "auth: none, parameters: [q]") % "/u", "no section's path has {q}"),
        ("", PAGE % "/u/:id", "a parameter is written {id}"),
    ],
)
def test_a_likely_mistake_only_gets_a_warning(route, top, said):
    settings = parse(to("http://b", route=route) + top, "gateway.yaml", {})
    [warning] = settings.warnings()
    assert said in warning
    assert not settings.ineffective


def test_other_colons_get_none():
    assert not parse(to("http://b") + PAGE % "/u:list?a=/:b", "gateway.yaml", {}).warnings()


@pytest.mark.parametrize("setting", ["issuer", "audience"])
def test_a_blank_issuer_or_audience_is_named(setting):
    def parsed(written, **environment):
        return parse(to("http://b") + f"jwt: {{keys: k, {written}}}", "gateway.yaml", environment)

    variable = f"KVGATEWAY_JWT_{setting.upper()}"
    unset = parsed("", **{variable: ""})
    assert unset.warnings() == [f"jwt.{setting}: {variable} is blank, so tokens of any {setting} pass"]
    assert not unset.ineffective
    assert not parsed("").warnings()
    assert not parsed(f"{setting}: a", **{variable: ""}).warnings()
    for blank in ('""', '[" "]'):
        [problem] = parsed(f"{setting}: {blank}").ineffective
        assert problem.startswith(f"jwt.{setting}: is blank")
