"""Parameters of a page in the paths of its sections."""

import pytest

from kvstore.errors import InvalidArgument
from kvstore.gateway.steps.section_paths import PageParameters, filled


def path_of(template, query="", path="/p/7"):
    return filled(template, PageParameters("/p/{id}", ["q", "a", "b"]).of(path, query))


@pytest.mark.parametrize(
    ("template", "query", "sent"),
    [
        ("/u/{id}.json", "?id=8", "/u/7.json"),
        ("/u/{q}", "?q=a%3Fb%23c+d%0D%0Ae;%252F", "/u/a%3Fb%23c%20d%0D%0Ae%3B%252F"),
        ("/u?q={q}&n=1", "?q=../a%26admin=1%FF", "/u?q=..%2Fa%26admin%3D1%FF&n=1"),
        ("/u?q={q}&n={id}", "", "/u?n=7"),
        ("/u?q={q}", "?other=1", "/u"),
        ("/graphql?query={me}", "", "/graphql?query={me}"),
        ("/v1/graphql?query={me}&u={id}", "?me=x", "/v1/graphql?query={me}&u=7"),
        ("/search?query={q}", "?q=x", "/search?query=x"),
        ("/u?fields=%7Bname%7D", "?name=salary", "/u?fields=%7Bname%7D"),
        ("/u?q={q}", "?q=", "/u?q="),
        ("/u/{q}/{id}", "?q={id}", "/u/%7Bid%7D/7"),
        ('/u/{id}?query={me{id}}&f={"a":1}', "", '/u/7?query={me{id}}&f={"a":1}'),
    ],
)
def test_values_are_filled_in_escaped(template, query, sent):
    assert path_of(template, query) == sent


def test_a_segment_of_the_page_is_not_escaped_twice():
    assert path_of("/u/{id}?u={id}", path="/p/%C3%A9+&") == "/u/%C3%A9%2B%26?u=%C3%A9%2B%26"


@pytest.mark.parametrize(
    "query", ["", "?q=", "?q=.", "?q=%2e.", "?q=..;x", "?q=a/b", "?q=a%5Cb", "?q=%00", "?q=a%0A", "?q=1&q=2"]
)
def test_a_value_that_is_not_one_segment_is_refused_by_name(query):
    with pytest.raises(InvalidArgument, match="'q'"):
        path_of("/u/{q}/x", query)


def test_two_values_cannot_make_a_dot_segment_together():
    with pytest.raises(InvalidArgument):
        path_of("/u/{a}{b}", "?a=.&b=.")
