from base64 import b64encode

import pytest

from kvstore.rules.access import tokens

TOKEN = tokens.make("ann.b_c", b"abcd", b"s" * 20)


def test_a_token_names_its_user() -> None:
    assert tokens.id_of(TOKEN) == "ann.b_c.61626364"
    assert tokens.owner_of("ann.b_c.61626364") == "ann.b_c"
    assert tokens.claimed_user(f"Bearer {TOKEN}", "") == "ann.b_c"


def test_a_token_comes_as_bearer_or_as_password() -> None:
    basic = b64encode(f"anything:{TOKEN}".encode()).decode()
    for header in (f"Bearer {TOKEN}", f"bearer  {TOKEN} ", f"Basic {basic}"):
        assert tokens.token_in(header) == TOKEN


@pytest.mark.parametrize(
    "header",
    [
        None,
        "",
        "Bearer",
        "Bearer abc",
        "Basic ???",
        "Basic YWJj",
        f"Digest {TOKEN}",
        TOKEN,
        f"Bearer {TOKEN}\u00e9",
    ],
)
def test_headers_for_somebody_else_are_left_alone(header: str | None) -> None:
    assert tokens.token_in(header) is None
    assert tokens.claimed_user(header, "") == ""
    assert tokens.claimed_user(header, "bob") == "bob"


def test_a_token_counts_more_than_a_certificate() -> None:
    assert tokens.claimed_user(f"Bearer {TOKEN}", "bob") == "ann.b_c"
