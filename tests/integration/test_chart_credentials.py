"""The chart's Job generates credentials only for a new cluster."""

import runpy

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
