"""A name that is added again accepts only the certificates that are admitted for it."""

import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.access import directory
from kvstore.rules.access.directory import EMPTY, Directory

STOLEN, NEW, OTHER = (digit * 64 for digit in "012")
FIRST = EMPTY.with_user("ann", [], {})
REMOVED = FIRST.without_user("ann")
AGAIN = REMOVED.with_user("ann", [], {})
ADMITTED = AGAIN.with_certificates("ann", [NEW])


def accepted(users: Directory, name: str = "ann") -> set[str]:
    stored = directory.decode(directory.encode(users))
    return {each for each in (STOLEN, NEW, OTHER) if stored.accepts(name, each)}


def test_a_removal_ends_the_certificates_of_a_name_for_good() -> None:
    assert accepted(FIRST) == {STOLEN, NEW, OTHER}
    assert accepted(REMOVED) == accepted(AGAIN) == set()
    assert accepted(ADMITTED) == accepted(ADMITTED.with_user("ann", [], {})) == {NEW}
    assert accepted(ADMITTED.without_user("ann").with_admin("ann", {})) == set()


def test_a_certificate_is_named_by_its_hash() -> None:
    with pytest.raises(InvalidArgument, match="SHA-256"):
        AGAIN.with_certificates("ann", ["ann.crt"])


@pytest.mark.parametrize(
    ("own", "backup", "expected"),
    [
        (REMOVED, FIRST, set()),
        (ADMITTED, FIRST, {NEW}),
        (ADMITTED, FIRST.with_certificates("ann", [STOLEN]), {NEW}),
        (EMPTY, ADMITTED, {NEW}),
        (FIRST, ADMITTED, {NEW}),
        (EMPTY, REMOVED, set()),
    ],
)
def test_a_restore_brings_no_certificate_back(own: Directory, backup: Directory, expected: set[str]) -> None:
    assert accepted(own.merged(backup).with_user("ann", [], {})) == expected


def test_a_standby_follows_its_source() -> None:
    standby, renewed = EMPTY, ADMITTED.with_certificates("ann", [OTHER])
    for mark, source in enumerate((FIRST, AGAIN, ADMITTED, renewed, REMOVED)):
        standby = standby.following(source, b"%d" % mark)
        assert accepted(standby) == accepted(source)


def test_what_a_standby_admits_holds_until_the_source_removes_the_user() -> None:
    standby = EMPTY.following(ADMITTED, b"1").with_certificates("ann", [OTHER]).following(ADMITTED, b"2")
    assert accepted(standby) == {OTHER}
    assert accepted(standby.following(REMOVED, b"3").following(AGAIN, b"4")) == set()


def test_after_too_many_removals_every_new_name_counts_as_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "REMOVED_MAX", 2)
    users = REMOVED.with_user("bob", [], {})
    for name in "abcdefg":
        users = users.with_user(name, [], {}).without_user(name)
        assert len(users.certificates) <= 2
    assert accepted(users.with_user("ann", [], {})) == accepted(users.merged(FIRST)) == set()
    assert accepted(users.merged(EMPTY), "bob") == {STOLEN, NEW, OTHER}
