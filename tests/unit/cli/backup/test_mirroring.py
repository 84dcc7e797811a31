"""The mirror protects the standby's last cut, and the doctor watches its age."""

from contextlib import nullcontext
from types import SimpleNamespace

import msgspec
import pytest

from kvstore.backup.mirror import Feeder
from kvstore.cli.backup import following, mirroring
from kvstore.cli.backup.mirroring import Mirror
from kvstore.cli.failures import Failure
from kvstore.diagnosis import checks
from kvstore.diagnosis.samples import ClusterSample
from kvstore.store.standby.ops import CutFacts
from tests.support.scripted_stream import Script


def test_it_never_copies_a_cluster_that_has_taken_the_place_of_the_source() -> None:
    ids, steps = iter(("aa", "bb")), []

    def target(call, _):
        if call.target == "/v1/cluster":
            return {"id": "cc", "feature_level": 3}
        steps.append(msgspec.msgpack.decode(call.body)["step"])
        return {"done": True, "id": b"s", "epoch": 2, "cut_ms": 1}

    source = SimpleNamespace(call=lambda *_: {"id": next(ids), "name": "paris", "feature_level": 3})
    with pytest.raises(Failure, match="another cluster answers"):
        Mirror(source, SimpleNamespace(call=target), may_recopy=True, is_quiet=True).run()
    assert steps == ["claim"]


def test_the_cut_of_a_full_copy_ends_after_its_leases_and_users_were_read(monkeypatch) -> None:
    script, facts = Script(monkeypatch), []
    copier = following.Copier()
    copier.copy = lambda *_: setattr(script, "now", 5) or SimpleNamespace(keys=0)
    monkeypatch.setattr(mirroring, "Copier", lambda *_, **__: copier)
    monkeypatch.setattr(mirroring, "_now_ms", lambda: script.now)
    mirror = Mirror(None, None, may_recopy=False, is_quiet=True)
    mirror._stream = lambda position: nullcontext(())
    mirror._send = lambda step: facts.append(CutFacts(*step["cut"]))
    mirror._copy_and_follow(Feeder(b"s", 1, is_full=True), script.id)
    assert [(each.time_ms, each.until_ms) for each in facts] == [(0, 5)]


@pytest.mark.parametrize(
    ("lag_s", "state", "text"),
    [(1.2, "ok", "1 s old"), (600.0, "warning", "600 s old"), (None, "warning", "without a whole cut")],
)
def test_the_doctor_names_a_standby_and_warns_of_an_old_cut(lag_s, state, text) -> None:
    sample = ClusterSample(0.0, {"standby": {"source": "paris", "lag_s": lag_s}}, [], [], {})
    found = checks._serving(sample, sample)
    assert (found.state, "standby of paris" in found.found, text in found.found) == (state, True, True)
