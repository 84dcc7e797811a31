"""The mirror protects the standby's last cut, and the doctor watches its age."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.backup import mirroring
from kvstore.backup.archive import following
from kvstore.backup.errors import BackupError
from kvstore.backup.mirroring import Mirror
from kvstore.backup_format.mirror import Feeder
from kvstore.cli.global_settings import Settings
from kvstore.errors import DiskFull
from kvstore.service.diagnosis import checks
from kvstore.service.diagnosis.samples import Metrics, NodeScrape
from kvstore.store.standby.ops import CutFacts
from tests.sim.stages.standby import cut
from tests.support.kvctl import run_kvctl
from tests.support.scripted_stream import Script
from tests.support.status import CLUSTER, sample_of


def test_the_mirror_never_copies_a_cluster_that_has_replaced_its_source() -> None:
    ids, steps = iter(("aa", "bb")), []

    def target(call, _):
        if call.target == "/v1/cluster":
            return CLUSTER | {"id": "cc"}
        steps.append(msgspec.msgpack.decode(call.body)["step"])
        return {"done": True, "id": b"s", "epoch": 2, "cut_ms": 1}

    source = SimpleNamespace(call=lambda *_: CLUSTER | {"id": next(ids), "name": "paris"})
    with pytest.raises(BackupError, match="another cluster answers"):
        Mirror(source, SimpleNamespace(call=target), print, may_recopy=True).run()
    assert steps == ["claim"]


@pytest.mark.parametrize("skew_ms", [0, -9000])
def test_the_cut_of_a_full_copy_ends_after_its_leases_and_users_were_read(monkeypatch, skew_ms) -> None:
    script, facts = Script(monkeypatch), []
    copier = following.Copier()
    copier.copy = lambda *_: setattr(script, "now", 5) or SimpleNamespace(keys=0)
    monkeypatch.setattr(mirroring, "Copier", lambda *_, **__: copier)
    monkeypatch.setattr(mirroring, "measure_skew_ms", lambda *_: skew_ms)
    monkeypatch.setattr(mirroring, "_now_ms", lambda: script.now)
    monkeypatch.setattr(mirroring.requests, "records", lambda driver: ())
    mirror = Mirror(None, None, print, may_recopy=False)
    mirror._stream = lambda position: nullcontext(())
    mirror._send = lambda step: facts.append(CutFacts(*step["cut"]))
    mirror._copy_and_follow(Feeder(b"s", 1, is_full=True), script.id)
    assert [(each.time_ms, each.until_ms) for each in facts] == [(-skew_ms, 5 - skew_ms)]


def test_a_cut_that_a_full_standby_refuses_is_given_up_for_a_newer_one_but_not_for_ever(monkeypatch) -> None:
    monkeypatch.setattr(mirroring, "AGAIN_S", 0)
    monkeypatch.setattr(mirroring, "NEWER_CUTS", 1)
    target, stream = Mock(), Mock(__iter__=lambda _: iter([cut(1)]))
    target.call.side_effect = [*[DiskFull("full")] * 3 * mirroring.FULL_TRIES, {"done": True}]
    mirror = Mirror(None, target, print, may_recopy=False)
    with pytest.raises(DiskFull):
        mirror._follow(stream, Feeder(b"s", 1, is_full=False))
    mirror._follow(stream, Feeder(b"s", 2, is_full=False))
    stream.confirm.assert_called_once()


@pytest.mark.parametrize(
    ("lag_s", "state", "text"),
    [(1.2, "ok", "1 s old"), (600.0, "warning", "600 s old"), (None, "warning", "without a whole cut")],
)
def test_the_doctor_names_a_standby_and_warns_of_an_old_cut(lag_s, state, text) -> None:
    sample = sample_of(0.0, {"standby": {"source": "paris", "cut_ms": 1, "lag_s": lag_s}}, [], [], {})
    found = checks._serving(sample, sample)
    assert (found.state, "standby of paris" in found.found, text in found.found) == (state, True, True)


@pytest.mark.parametrize(("lags_s", "states"), [((), []), ((1, 900), ["ok"]), ((90, 900), ["warning"])])
def test_the_doctor_of_the_source_warns_if_no_node_knows_of_a_recent_moment(lags_s, states) -> None:
    scrapes = {
        f"n{each}": NodeScrape(Metrics([("kv_change_reader_lag_seconds", {"reader": "a"}, each)]))
        for each in lags_s
    }
    assert [each.state for each in checks._change_readers(sample_of(0.0, {}, [], [], scrapes))] == states


def test_each_side_gets_only_its_own_certificates_and_token(monkeypatch, tmp_path) -> None:
    (tmp_path / "kvctl").mkdir()
    (tmp_path / "kvctl/contexts.toml").write_text(
        '[lyon]\nendpoints = ["https://127.0.0.2:1"]\ntoken = "theirs"\n'
    )
    for name, value in (("XDG_CONFIG_HOME", str(tmp_path)), ("KVCTL_TOKEN", "ours"), ("KVCTL_CA", "our.ca")):
        monkeypatch.setenv(name, value)
    seen = []

    def driver(settings, *_, **__):
        seen.append((settings.token(), settings.ca_file, settings.cert_file, settings.key_file))
        return Mock()

    monkeypatch.setattr(Settings, "driver", driver)
    monkeypatch.setattr(Mirror, "run", lambda mirror: None)
    source = ("mirror", "--endpoints", "https://127.0.0.1:1")
    for target in (
        ("--to-context", "lyon"),
        ("--to", "https://127.0.0.2:1", "--to-ca", "a", "--to-cert", "c", "--to-key", "k"),
    ):
        assert run_kvctl(*source, *target).exit_code == 0
    ours = ("ours", "our.ca", None, None)
    assert seen == [ours, ("theirs", None, None, None), ours, (None, "a", "c", "k")]


def test_a_repeated_step_keeps_its_rows_and_leaves_a_full_disk_to_the_next_claim() -> None:
    target, step = Mock(), {"rows": [[0, b"k"]], "cut": []}
    target.call.side_effect = [{"done": False}, DiskFull("full")]
    with pytest.raises(DiskFull):
        Mirror(None, target, print, may_recopy=False)._send(step)
    assert [msgspec.msgpack.decode(each.args[0].body) for each in target.call.call_args_list] == [step] * 2


def test_a_mirror_that_resumes_asks_for_the_records_again() -> None:
    position = msgspec.msgpack.encode(replace(cut(1).position, records_digest=b"known"))
    mirror = Mirror(None, None, print, may_recopy=False)
    mirror._first_step, mirror._stream = dict, Mock(side_effect=BackupError("stopped"))
    mirror._claim = lambda _: {"id": b"s", "epoch": 2, "position": position}
    with pytest.raises(BackupError, match="stopped"):
        mirror.run()
    assert mirror._stream.call_args.args[0].records_digest == b""
