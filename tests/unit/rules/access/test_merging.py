"""What becomes of users and roles that a cluster and its source both have."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import AccessRefused
from kvstore.rules.access import tokens
from kvstore.rules.access.directory import EMPTY, ON, Directory, lost_in_standby, lost_tokens

NAMES = st.sampled_from(["admin", "admin.own", "web"])
ROLES = st.dictionaries(NAMES, st.lists(st.sampled_from(["admin", "read a", "write a"]), max_size=2))
SIDES = st.tuples(ROLES, st.dictionaries(NAMES, st.lists(NAMES, max_size=2)))


def directory_of(tag: int, roles: dict[str, list[str]], users: dict[str, list[str]]) -> Directory:
    made = EMPTY
    for name, grants in roles.items():
        made = made.with_role(name, grants)
    for name, held in users.items():
        token = tokens.make(name, bytes([tag]), bytes([tag]) * 20)
        made = made.with_user(
            name, filter(roles.__contains__, held), {f"{name}.{tag:02x}": tokens.hash_of(token)}
        )
    return (made.with_mode(ON) if made.admins() else made).with_dates(dict.fromkeys(made.token_ids(), tag))


def rights(directory: Directory) -> dict[str, set[str]]:
    """By user, because a certificate holds only the name."""
    grants = {name: set(directory.grants_of_user(name)) for name in directory.users}
    return {name: {"admin"} if "admin" in found else found for name, found in grants.items()}


def check(own: Directory, source: Directory, merge: Callable[[], Directory]) -> None:
    if rights(own) | rights(source) != rights(source) | rights(own):
        with pytest.raises(AccessRefused):
            merge()
        return
    merged = merge()
    assert rights(merged) == rights(own) | rights(source)
    assert merged.token_ids() == merged.dates().keys() == own.token_ids() | source.token_ids()
    assert (merged.mode == ON) == (ON in (own.mode, source.mode))
    assert merged.merged(source).users == merged.users


@given(SIDES, SIDES)
def test_no_user_changes_its_rights_in_a_restore(ours, theirs):
    own, source = directory_of(1, *ours), directory_of(2, *theirs)
    check(own, source, lambda: own.merged(source))


@given(SIDES, SIDES, SIDES)
def test_nor_in_a_standby_whose_source_changes(ours, first, second):
    try:
        standby = directory_of(1, *ours).following(directory_of(2, *first), b"1")
    except AccessRefused:
        return
    source = directory_of(3, *second)
    check(standby.without_mirrored(), source, lambda: standby.following(source, b"2"))


def test_of_two_tokens_with_one_id_the_clusters_own_holds_and_the_other_is_named():
    own, source = (EMPTY.with_admin("admin", {"admin.1": digit * 64}) for digit in "12")
    assert own.merged(source) == own
    assert lost_tokens(source, own)[0].startswith("the source's tokens admin.1 do not hold")


ROOT = EMPTY.with_admin("root", {"root.1": "1" * 64}).with_mode(ON)
READERS = ROOT.with_role("reader", ["read a"])
ADMIN_ANN = ROOT.with_admin("ann", {"ann.1": "1" * 64})


@pytest.mark.parametrize("held", [{}, {"ann.2": "2" * 64}])
def test_a_user_that_may_have_a_certificate_does_not_get_the_rights_of_its_namesake(held):
    reader = READERS.with_user("ann", ["reader"], held)
    for own, source, grant in (reader, ADMIN_ANN, "admin"), (ADMIN_ANN, reader, "read a"):
        with pytest.raises(AccessRefused, match=rf"source: ann \({grant}\)\. .*kvctl user rm"):
            own.merged(source)
        with pytest.raises(AccessRefused, match="source: ann "):
            own.following(source, b"1")
    assert reader.merged(reader) == reader


def test_a_standbys_own_user_has_the_rights_of_its_mirrored_role():
    standby = EMPTY.following(ROOT, b"1").with_user("ops", ["admin"], {"ops.1": "1" * 64})
    after = standby.following(ROOT.with_admin("ops", {"ops.2": "2" * 64}), b"2")
    assert after.users["ops"].tokens.keys() == {"ops.1", "ops.2"}
    with pytest.raises(AccessRefused, match="source: ops "):
        standby.following(READERS.with_user("ops", ["reader"], {"ops.2": "2" * 64}), b"2")


def test_a_token_added_to_a_mirrored_user_holds_while_its_rights_are_the_same():
    source = READERS.with_user("web", ["reader"], {"web.1": "1" * 64})
    standby = ROOT.following(source, b"1").with_token("web", {"web.2": "2" * 64}).with_dates({"web.2": 7})
    for mark in b"2", b"3":
        standby = standby.following(source.without_token("web", "web.1"), mark)
        assert (list(standby.users["web"].tokens), standby.dates()) == (["web.2"], {"web.2": 7})
    assert not lost_in_standby(standby, source, standby.following(source, b"4"))
    for changed in source.with_role("reader", ["write a"]), source.without_user("web"):
        after = standby.following(changed, b"4")
        assert after.token_ids() == changed.token_ids()
        assert "tokens web.2 no longer hold" in lost_in_standby(standby, changed, after)[0]
