"""The chart's Job generates credentials only for a new cluster."""

import runpy
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from tests.support.pods import CHART

SNAPSHOT = {"kind": "VolumeSnapshot", "name": "monday"}


@pytest.mark.parametrize("spec", [{}, {"dataSource": SNAPSHOT}, {"dataSourceRef": SNAPSHOT}])
def test_volumes_from_snapshots_get_no_new_credentials(spec: dict) -> None:
    posted = []

    def ask(method: str, path: str, body: object = None) -> object:
        if method == "POST":
            posted.append(path)
        claims = [{"metadata": {"name": "data-kvstore-0"}, "spec": spec}]
        return {"items": claims} if path == "persistentvolumeclaims" else None

    prepare = runpy.run_path(str(CHART / "files/make_credentials.py"))["prepare"]
    prepare.__globals__.update(ask=ask, serves_strangers=lambda _: False, generated=lambda _: {})
    problem = prepare("kvstore", "kvstore-nodes", "generated")
    assert (posted, "put it back" in problem) == (([], True) if spec else (["secrets"], False))


def asking(*answers: object) -> Callable[..., object]:
    """The Job's `ask`, before an API server that gives these answers, or raises them."""
    ask = runpy.run_path(str(CHART / "files/make_credentials.py"))["ask"]
    ask.__globals__.update(send=Mock(side_effect=answers), AGAIN_S=0)
    return ask


def test_the_job_asks_again_after_a_failure_that_may_pass() -> None:
    assert asking(ConnectionResetError(), (503, b""), (429, b""), (200, b"[1]"))("GET", "secrets/a") == [1]
    assert asking(TimeoutError(), (409, b""))("POST", "secrets", {}) is None
    with pytest.raises(OSError, match="403 forbidden"):
        asking((403, b"forbidden"))("GET", "secrets/a")


def test_the_job_gives_up_in_the_end() -> None:
    ask = asking(ConnectionRefusedError())
    ask.__globals__.update(PATIENCE_S=-1)
    with pytest.raises(ConnectionRefusedError):
        ask("GET", "secrets/a")
