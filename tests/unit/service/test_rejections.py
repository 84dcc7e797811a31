"""The counts of the checks that rate limits have rejected, and who may see them."""

import json

from kvstore.node.telemetry.rejections import SUBJECTS_MAX, Rejections
from kvstore.wire.peer import Rejected
from tests.support.users import as_user, secured


def test_a_rejection_is_counted_for_five_to_six_minutes() -> None:
    now_s = 59.0
    rejections = Rejections(lambda: now_s)
    rejections.note(b"p", b"ann")
    now_s = 359.0
    rejections.note(b"p", b"ann")
    assert rejections.report() == (Rejected(b"p", b"ann", 2),)
    now_s = 360.0
    assert rejections.report() == (Rejected(b"p", b"ann", 1),)


def test_a_flood_of_subjects_is_bounded_and_changes_no_total() -> None:
    now_s = 0.0
    rejections = Rejections(lambda: now_s)
    for number in range(1000):
        now_s = number / 5
        rejections.note(b"p", b"ann")
        rejections.note(b"p", b"%d" % number)
    rows = rejections.report()
    assert (rows[0], sum(each.count for each in rows)) == (Rejected(b"p", b"ann", 1000), 2000)
    assert len(rows) <= SUBJECTS_MAX + 1


def test_only_administrators_see_rejections() -> None:
    node = secured(ann="limit")
    seen = [json.loads(node.ask("GET", "/v1/activity", **as_user(each)).body) for each in ("ann", "root")]
    assert [each.get("rejections") for each in seen] == [None, []]
