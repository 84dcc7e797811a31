from kvstore.node.replication.stall_detector import StallDetector


def test_a_write_that_does_not_end_is_stuck_after_the_limit() -> None:
    detector = StallDetector(limit_s=30.0, period_s=1.0)
    assert [second for second in range(1, 40) if detector.is_over(float(second))][0] == 31


def test_a_process_that_was_stopped_is_not_stuck() -> None:
    """The process is frozen for a minute during a write, which is still in progress when it resumes."""
    detector = StallDetector(limit_s=30.0, period_s=1.0)
    assert not detector.is_over(0.5)
    assert not detector.is_over(60.0)
    assert not detector.is_over(0.0)
    assert not detector.is_over(0.9)


def test_a_disk_that_hangs_beyond_that_is_noticed_all_the_same() -> None:
    detector = StallDetector(limit_s=30.0, period_s=1.0)
    assert not detector.is_over(0.5)
    looks = next(look for look in range(1, 60) if detector.is_over(60.0 + look))
    assert looks <= 15


def test_slow_writes_that_end_are_not_added_up() -> None:
    detector = StallDetector(limit_s=30.0, period_s=1.0)
    assert not any(detector.is_over(float(second % 20)) for second in range(200))
