import pytest

from kvstore.errors import AccessRefused, InvalidArgument, NotFound, TooLarge
from kvstore.rules.access import tokens
from kvstore.rules.access.directory import BYTES_MAX, EMPTY, ON, Directory, decode, encode


def token_of(user: str, number: int = 1) -> str:
    return tokens.make(user, bytes([number] * 4), bytes([number] * 20))


def hashes(token: str) -> dict[str, str]:
    return {tokens.id_of(token) or "": tokens.hash_of(token)}


ROOT = token_of("root")
WITH_ADMIN = EMPTY.with_admin("root", hashes(ROOT))


def test_a_token_is_known_by_its_hash() -> None:
    held = WITH_ADMIN.with_role("app", ["read a"]).with_user("ann", ["app"], hashes(token_of("ann")))
    assert held.user_of(token_of("ann")) == "ann"
    assert held.user_of(token_of("ann", 2)) is None
    forged = token_of("ann")[:-1] + "f"
    assert held.user_of(forged) is None
    assert held.rights_of("ann").may_read(b"ab")
    assert token_of("ann")[-40:].encode() not in encode(held)
    assert decode(encode(held)) == held


def test_a_second_token_takes_the_place_of_the_first_without_a_gap() -> None:
    held = WITH_ADMIN.with_token("root", hashes(token_of("root", 2)))
    assert held.user_of(ROOT) == held.user_of(token_of("root", 2)) == "root"
    held = held.without_token("root", tokens.id_of(ROOT) or "")
    assert held.user_of(ROOT) is None
    assert held.user_of(token_of("root", 2)) == "root"


@pytest.mark.parametrize(
    "change",
    [
        lambda held: held.without_user("root"),
        lambda held: held.without_token("root", tokens.id_of(ROOT)),
        lambda held: held.with_user("root", [], {}),
        lambda held: held.with_role("admin", ["read a"]),
    ],
)
def test_the_last_administrator_stays(change: object) -> None:
    assert callable(change)
    change(WITH_ADMIN)
    with pytest.raises(AccessRefused, match="no user with a token"):
        change(WITH_ADMIN.with_mode(ON))


def test_an_administrator_can_go_while_another_stays() -> None:
    both = WITH_ADMIN.with_admin("eve", hashes(token_of("eve"))).with_mode(ON)
    assert both.without_user("root").admins() == ["eve"]


def test_names_are_needed_only_once_somebody_could_take_that_back() -> None:
    with pytest.raises(AccessRefused):
        EMPTY.with_mode(ON)
    assert WITH_ADMIN.with_mode(ON).admins() == ["root"]
    with pytest.raises(InvalidArgument, match="off, observe, on"):
        WITH_ADMIN.with_mode("maybe")


def test_an_administrator_is_entered_whatever_was_there() -> None:
    odd = EMPTY.with_role("admin", ["read a"]).with_user("root", ["admin"], {})
    assert odd.with_admin("root", hashes(ROOT)).admins() == ["root"]


def test_a_role_in_use_stays() -> None:
    with pytest.raises(AccessRefused, match="held by root"):
        WITH_ADMIN.without_role("admin")
    assert WITH_ADMIN.with_role("app", []).without_role("app") == WITH_ADMIN


@pytest.mark.parametrize("name", ["", "-a", "a b", "a/b", "a" * 65, "\u00e9"])
def test_odd_names_are_refused(name: str) -> None:
    with pytest.raises(InvalidArgument, match="the name of a user"):
        EMPTY.with_user(name, [], {})


def test_a_user_needs_roles_that_exist_and_tokens_of_its_own() -> None:
    with pytest.raises(NotFound, match="no role 'app'"):
        EMPTY.with_user("ann", ["app"], {})
    with pytest.raises(InvalidArgument, match="a token of ann"):
        EMPTY.with_user("ann", [], hashes(token_of("bob")))
    with pytest.raises(InvalidArgument, match="SHA-256"):
        EMPTY.with_user("ann", [], {"ann.1": token_of("ann")})


def test_the_document_has_a_bound_and_can_shrink_again() -> None:
    held: Directory = EMPTY
    full = Directory(roles={f"r{number}": ("read " + "x" * 1000,) for number in range(BYTES_MAX // 1000)})
    with pytest.raises(TooLarge, match="the limit is"):
        full.with_role("more", ["read " + "x" * 100_000])
    assert full.without_role("r1").with_role("r2", []) != held
