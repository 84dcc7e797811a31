"""Settings that are probably mistakes get a warning, or an error if they would change requests."""

import pytest

from kvstore.base.config import ConfigError
from kvstore.gateway.config.reading import parse
from tests.support.gateway import to

PAGE = "pages: {/p: {auth: none, sections: {s: {backend: b, path: '%s'}}}}"


@pytest.mark.parametrize(
    ("route", "top", "said"),
    [
        ("cors: {origins: [], methods: [get, '*', PSOT]}", "", "routes[0].cors.methods: 'PSOT'"),
        ("", "cors: {origins: [], methods: [PSOT]}", "cors.methods: 'PSOT'"),
        ("", PAGE.replace("auth: none", "auth: none, parameters: [q]") % "/u", "no section's path has {q}"),
    ],
)
def test_a_likely_mistake_only_gets_a_warning(route, top, said):
    settings = parse(to("http://b", route=route) + top, "gateway.yaml", {})
    [warning] = settings.warnings()
    assert said in warning


def test_other_colons_get_none():
    assert not parse(to("http://b") + PAGE % "/u:list?a=/:b", "gateway.yaml", {}).warnings()


@pytest.mark.parametrize(
    ("route", "top", "said"),
    [
        ("request_headers: {set: {X-T: '${TOKEN}'}}", "", "request_headers.set.X-T: .* is not expanded"),
        ("", PAGE % "/me?fields={name}", "sections.s.path: {name} has no value: .* write %7Bname%7D"),
        ("", PAGE % "/u/:id", "a parameter is written {id}"),
    ],
)
def test_a_placeholder_that_nothing_fills_is_refused(route, top, said):
    with pytest.raises(ConfigError, match=said):
        parse(to("http://b", route=route) + top, "gateway.yaml", {})
