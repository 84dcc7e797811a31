from kvstore.base.runtime.measures import PEAK_S, Histogram, Peak


def test_a_histogram_counts_a_value_on_a_bound_into_its_bucket() -> None:
    histogram = Histogram((1, 2))
    for value in (0.5, 1, 1.5, 9):
        histogram.observe(value)
    assert (histogram.counts, histogram.count, histogram.total) == ([2, 1, 1], 4, 12)


def test_a_peak_is_reported_as_often_as_asked_for_at_least_a_minute() -> None:
    peak = Peak()
    peak.note(3.0, 100.0)
    peak.note(1.0, 101.0)
    assert [peak.read(now) for now in (101.0, 102.0, 100.0 + PEAK_S)] == [3.0, 3.0, 3.0]


def test_a_peak_is_forgotten_after_two_minutes_whether_or_not_more_is_noted() -> None:
    idle, busy = Peak(), Peak()
    for peak in (idle, busy):
        peak.note(3.0, 100.0)
    for second in range(1, int(2 * PEAK_S) + 2):
        busy.note(0.1, 100.0 + second)
    assert busy.read(102.0 + 2 * PEAK_S) == 0.1
    assert idle.read(102.0 + 2 * PEAK_S) == 0.0
