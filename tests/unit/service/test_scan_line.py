"""Only a bounded number of scans hold rows at once."""

from kvstore.base.runtime.promises import then
from kvstore.errors import ReadTimeout
from kvstore.service.keys.scan_line import RUNNING_MAX, ScanLine
from tests.support.api_node import ApiNode


def test_a_free_place_goes_to_the_oldest_scan_that_has_not_timed_out():
    runtime, outcomes = ApiNode().runtime, {}
    line = ScanLine(runtime)
    for name, wait_s in (dict.fromkeys(range(RUNNING_MAX), 1) | {"hasty": 1, "next": 5, "last": 5}).items():
        then(line.enter(runtime.now() + wait_s), lambda _, error, name=name: outcomes.update({name: error}))
    assert list(outcomes.values()) == [None] * RUNNING_MAX
    runtime.run(2)
    assert isinstance(outcomes["hasty"], ReadTimeout)
    line.leave()
    runtime.run(5)
    assert outcomes["next"] is None
    assert isinstance(outcomes["last"], ReadTimeout)
