"""What becomes of users and roles that a cluster and its source both have."""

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
    grants = {each: set(directory.grants_of_user(tokens.owner_of(each))) for each in directory.token_ids()}
    return {each: {"admin"} if "admin" in found else found for each, found in grants.items()}


def check(own: Directory, source: Directory, merged: Directory) -> None:
    before, after = rights(own) | rights(source), rights(merged)
    assert after == {each: before[each] for each in after}
    assert {each for each, grants in rights(own).items() if grants == {"admin"}} <= after.keys()
    assert {each for each in source.token_ids() if tokens.owner_of(each) not in own.admins()} <= after.keys()
    assert all(each in "".join(lost_tokens(own, source, merged)) for each in before.keys() - after.keys())
    assert merged.dates().keys() == after.keys()
    assert (merged.mode == ON) == (ON in (own.mode, source.mode))


@given(SIDES, SIDES)
def test_no_token_changes_its_rights_in_a_restore_and_own_administrators_stay(ours, theirs):
    own, source = directory_of(1, *ours), directory_of(2, *theirs)
    merged = own.merged(source)
    check(own, source, merged)
    assert merged.merged(source) == merged


@given(SIDES, SIDES, SIDES)
def test_nor_in_a_standby_whose_source_changes(ours, first, second):
    standby = directory_of(1, *ours).following(directory_of(2, *first), b"1")
    source = directory_of(3, *second)
    check(standby.without_mirrored(), source, standby.following(source, b"2"))


def test_of_two_tokens_with_one_id_the_clusters_own_holds_and_the_other_is_named():
    own, source = (EMPTY.with_admin("admin", {"admin.1": digit * 64}) for digit in "12")
    assert own.merged(source) == own
    assert lost_tokens(own, source, own)[0].startswith("the source's tokens admin.1 do not hold")


ROOT = EMPTY.with_admin("root", {"root.1": "1" * 64}).with_mode(ON)
READERS = ROOT.with_role("reader", ["read a"])
ADMIN_ANN = ROOT.with_admin("ann", {"ann.1": "1" * 64})


def test_a_user_without_a_token_does_not_get_the_rights_of_its_namesake():
    reader = READERS.with_user("ann", ["reader"], {})
    for own, source in (reader, ADMIN_ANN), (ADMIN_ANN, reader):
        with pytest.raises(AccessRefused, match=r"users ann, .* remove these users"):
            own.merged(source)
        with pytest.raises(AccessRefused, match="users ann, "):
            own.following(source, b"1")
    assert reader.merged(reader) == reader


def test_the_notice_says_whose_rights_the_certificates_of_a_shared_name_have():
    reader = READERS.with_user("ann", ["reader"], {"ann.2": "2" * 64})
    said = lost_tokens(reader, ADMIN_ANN, reader.merged(ADMIN_ANN))
    assert said[1:] == ["certificates for ann now have the rights of the source's user of that name"]
    said = lost_tokens(ADMIN_ANN, reader, ADMIN_ANN.merged(reader))
    assert said[1:] == [
        "the source's certificates for ann now have the rights of this cluster's administrator"
    ]


def test_a_standbys_own_administrator_holds_with_a_role_of_the_source():
    standby = EMPTY.following(ROOT, b"1").with_user("ops", ["admin"], {"ops.1": "1" * 64})
    after = standby.following(READERS.with_user("ops", ["reader"], {"ops.2": "2" * 64}), b"2")
    assert after.users["ops"] == standby.users["ops"]
    assert "ops" in after.admins()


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
