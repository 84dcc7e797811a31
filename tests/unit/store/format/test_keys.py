import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.store.format import keys

KEY = st.binary(min_size=1, max_size=6) | st.lists(st.sampled_from([0, 1, 255]), min_size=1).map(bytes)
REVISION = st.integers(0, 2**63 - 1)


@pytest.mark.slow
@given(first=KEY, second=KEY, low=REVISION, high=REVISION)
def test_marks_are_in_key_order_and_newest_first(first: bytes, second: bytes, low: int, high: int) -> None:
    if first < second:
        assert keys.marker(first, low) < keys.marker(second, high)
    elif first == second and low < high:
        assert keys.marker(first, low) > keys.marker(first, high)


@pytest.mark.slow
@given(key=KEY, other=KEY, revision=REVISION)
def test_the_range_of_a_keys_marks_holds_them_and_no_others(key: bytes, other: bytes, revision: int) -> None:
    is_inside = keys.markers_of(key) <= keys.marker(other, revision) < keys.markers_end(key)
    assert is_inside == (key == other)


@pytest.mark.slow
@given(key=KEY, revision=REVISION)
def test_a_version_marker_holds_its_key_and_revision(key: bytes, revision: int) -> None:
    assert keys.marker_parts(keys.marker(key, revision)) == (key, revision)


@pytest.mark.slow
@given(first=KEY, second=KEY, one=REVISION, two=REVISION)
def test_results_of_one_session_never_lie_among_those_of_another(
    first: bytes, second: bytes, one: int, two: int
) -> None:
    prefix = keys.results_of(first)
    assert keys.result(second, two).startswith(prefix) == (first == second)
    if one < two:
        assert keys.result(first, one) < keys.result(first, two)


@pytest.mark.slow
@given(session=KEY, due=REVISION)
def test_an_expiry_key_holds_its_deadline_and_key(session: bytes, due: int) -> None:
    assert keys.expiry_parts(keys.expiry(due, session)) == (due, session)


def test_kinds_of_records_have_ranges_of_their_own() -> None:
    ranges = sorted(
        [
            (keys.HEAD, keys.HEAD_END),
            (keys.MARKER, keys.MARKER_END),
            (keys.CHANGE, keys.CHANGE_END),
            (keys.SESSION, keys.SESSION_END),
            (keys.EXPIRY, keys.EXPIRY_END),
            (keys.OLD, b"p"),
            (keys.META, b"n"),
            (keys.RESULT, b"s"),
        ]
    )
    for (_, end), (start, _) in zip(ranges, ranges[1:], strict=False):
        assert end <= start
