"""Warnings about a failure that may recur with every request."""

import logging

from kvstore.base.failure_log import FailureLog


def test_failures_between_two_lines_are_counted_and_control_characters_escaped(caplog):
    failures = FailureLog(logging.getLogger("test"))
    for now_s, text in ((0, "a"), (1, "b"), (9, "c"), (10, "d"), (30, "e\n")):
        failures.write(now_s, text)
    assert caplog.messages == ["a", "d (2 more since the last such line)", "'e\\n'"]
