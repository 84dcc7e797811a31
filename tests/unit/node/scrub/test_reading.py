"""The pauses between the steps of a reading."""

import pytest

from kvstore.base.runtime.promises import spawn
from kvstore.node.scrub.reading import BACKGROUND, HASHING, URGENT, Reading, paced
from tests.support.fake_runtime import FakeRuntime


@pytest.mark.parametrize(
    ("rest_times", "hash_ms", "period_ms"),
    [(URGENT, 0, 3), (URGENT, 1, 3), (URGENT, 5, 6), (BACKGROUND, 1, 202)],
)
def test_only_an_urgent_reading_hashes_during_its_pause(
    rest_times: int, hash_ms: int, period_ms: int
) -> None:
    runtime, began_at = FakeRuntime(), []

    def steps() -> Reading:
        for _ in range(2):
            began_at.append(runtime.time)
            runtime.time += 0.001
            yield HASHING
            runtime.time += hash_ms / 1000
            yield None
        yield b"digest"

    outcome = spawn(paced(runtime, steps(), rest_times, lambda: True))
    runtime.run(1.0)
    assert outcome.is_done
    assert began_at[1] - began_at[0] == pytest.approx(period_ms / 1000)
