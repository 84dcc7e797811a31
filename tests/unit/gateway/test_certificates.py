"""A gateway warns before any of its certificates or authorities expires."""

import time

from kvstore.gateway import __main__ as command
from kvstore.gateway.certificates import GatewayCertificates
from kvstore.gateway.config.loading import Source, load
from tests.support.certificates import signed, written
from tests.support.gateway_process import to

DAY_S = 86_400


def configured(directory, text):
    file = directory / "gateway.yaml"
    file.write_text(text + to("http://127.0.0.1:9"))
    return str(file)


def test_the_end_of_an_intermediate_is_logged_when_it_comes_near(tmp_path, caplog) -> None:
    issuing = signed("issuing", days=20, is_authority=True)
    written(tmp_path, [signed("gw", issuing, days=90), issuing], [])
    loaded = load(Source(configured(tmp_path, "tls: {certificate: own.crt, key: own.key}\n"), {}))
    certificates = GatewayCertificates(loaded.certificate, loaded.store_dates)
    for days in (0, 10, 10):
        certificates.refresh(time.time() + days * DAY_S, is_asked=False)
    assert caplog.messages == [f"the authority 'issuing' in {tmp_path}/own.crt expires in 10 days"]
    assert round(certificates.seconds_left(time.time())["tls"] / DAY_S) == 20


def test_check_warns_of_the_certificate_and_the_authority_for_the_store(tmp_path, capsys) -> None:
    root = signed("root", days=5, is_authority=True)
    written(tmp_path, [signed("gw", root, days=3, for_client=True)], [root])
    file = configured(
        tmp_path, "store: ['a:1']\nstore_tls: {ca: ca.crt, certificate: own.crt, key: own.key}\n"
    )
    assert command.run(["--config", file, "--check"]) == 0
    stderr = capsys.readouterr().err
    assert "own.crt expires in 3 days" in stderr
    assert "ca.crt expires in 5 days" in stderr
