import runpy
import time

from kvstore.client import clock


def test_on_macos_the_clock_of_locks_runs_while_the_usual_one_sleeps(monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr(time, "CLOCK_BOOTTIME", raising=False)
        claim_s = runpy.run_path(clock.__file__)["claim_s"]
        patch.setattr(time, "clock_gettime", {time.CLOCK_MONOTONIC: -1.0}.get)
        assert claim_s() == -1.0
