"""Programs that run for months use their renewed certificates and authorities."""

import asyncio
import shutil
import time
from pathlib import Path

import pytest

from kvstore.backup.events import Notice, Trouble
from kvstore.backup.outages import Outage
from kvstore.base.tls.certificates import Certificate
from kvstore.base.tls.client import ClientTls
from kvstore.cli.global_settings import Settings
from kvstore.client import AsyncClient, Client, Unavailable
from kvstore.gateway.certificates import GatewayCertificates
from kvstore.gateway.config.loading import Source, load
from tests.support.certificates import Certificates
from tests.support.gateway_process import to
from tests.support.live_cluster import LiveCluster


@pytest.fixture
def old(tmp_path):
    return Certificates(tmp_path / "old")


@pytest.fixture
def new(tmp_path):
    return Certificates(tmp_path / "new")


@pytest.fixture
def endpoint(new):
    with LiveCluster(1, Certificate(new.node("n1")).accepting()) as cluster:
        yield cluster.endpoints[0]


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("has_certificate", [False, True])
async def test_a_client_reads_renewed_files_even_from_another_directory(
    old, new, endpoint, kind, has_certificate, monkeypatch
):
    old.client("ann")
    new.client("ann")
    monkeypatch.chdir(old.directory)
    for name, value in {"ENDPOINTS": endpoint, "CA": "ca.crt", "CERT": "ann.crt", "KEY": "ann.key"}.items():
        monkeypatch.setenv(f"KVCTL_{name}", value)
    kv = kind.from_env() if has_certificate else kind(endpoint, tls="ca.crt")
    monkeypatch.chdir("..")
    shutil.copytree(new.directory, old.directory, dirs_exist_ok=True)
    for call in (lambda: kv.put("k", "v", timeout=60), kv.close):
        await (call() if kind is AsyncClient else asyncio.to_thread(call))


@pytest.mark.parametrize("part", range(3), ids=["certificate", "key", "authority"])
@pytest.mark.parametrize("share", [None, 0, 0.5], ids=["missing", "empty", "half"])
def test_a_half_written_file_leaves_the_old_ones_in_use(old, part, share, caplog):
    files = old.client("ann")
    settings = Settings(cert_file=files.certificate, key_file=files.key, ca_file=files.ca)
    first, file = settings.tls(["https://a:1"]), Path(old.client("ann")[part])
    whole = file.read_bytes()
    file.unlink()
    if share is not None:
        file.write_bytes(whole[: int(share * len(whole))])
    with caplog.at_level("INFO"):
        assert settings.tls(["https://a:1"]) is settings.tls(["https://a:1"]) is first
    assert [str(file) in each for each in caplog.messages] == [True]
    file.write_bytes(whole)
    assert settings.tls(["https://a:1"]) is settings.tls(["https://a:1"]) is not first


def test_a_new_certificate_is_used_once_it_is_valid(old, monkeypatch):
    tls = ClientTls.of_files(old.ca, *old.node("ann")[:2])
    first, later = tls.context, time.time() + 3 * 86_400
    old.node("ann", begins=2)
    assert tls.context is first
    monkeypatch.setattr(time, "time", lambda: later)
    assert tls.context is not first


def test_a_gateway_renews_its_certificate_for_the_store_and_stops_warning(old):
    old.node("gw", days=3)
    file = old.directory / "gateway.yaml"
    text = "store: ['a:1']\nstore_tls: {ca: ca.crt, certificate: gw.crt, key: gw.key}\n"
    file.write_text(text + to("http://127.0.0.1:9"))
    loaded = load(Source(str(file), {}))
    certificates, first = GatewayCertificates(None, loaded.store_dates), loaded.store_tls.context
    assert certificates.warnings(time.time())
    old.node("gw")
    certificates.refresh(time.time(), is_asked=False)
    assert not certificates.warnings(time.time())
    assert loaded.store_tls.context is not first


def test_a_copy_names_a_certificate_that_is_refused_after_a_restart(new, endpoint):
    files, events = new.node("ann", days=1, begins=-3), []
    outage = Outage("the cluster", events.append)
    outage.on_error(Unavailable("it restarts"))
    settings = Settings(endpoint, 60, cert_file=files.certificate, key_file=files.key, ca_file=files.ca)
    with settings.client() as kv:
        for _ in range(2):
            with pytest.raises(Unavailable) as refused:
                kv.get("k")
            outage.on_error(refused.value)
        new.node("ann")
        kv.get("k")
    outage.on_answer()
    assert list(map(type, events)) == [Notice, Trouble, Notice]
    assert f"certificate expired: check {files.certificate}" in events[1].text
