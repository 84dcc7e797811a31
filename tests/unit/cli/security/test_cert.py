"""kvctl cert writes files that a cluster can use, and reports mistakes."""

import json
import stat
from pathlib import Path

import pytest

from kvstore.base.tls.certificates import Certificate, PemFiles
from tests.support.kvctl import run_kvctl


@pytest.fixture
def certs(tmp_path: Path) -> str:
    certs = str(tmp_path / "certs")
    assert run_kvctl("cert", "ca", "--cluster", "orders", "--dir", certs).exit_code == 0
    return certs


def test_a_nodes_certificate_carries_cluster_id_and_hosts(certs: str) -> None:
    hosts = ("--host", "10.0.0.1", "--host", "n1.example.com")
    assert run_kvctl("cert", "node", "n1", *hosts, "--dir", certs).exit_code == 0
    files = PemFiles(f"{certs}/n1.crt", f"{certs}/n1.key", f"{certs}/ca.crt")
    Certificate(files, uri="kvstore://orders/n1")
    shown = run_kvctl("cert", "show", f"{certs}/n1.crt", "-o", "json")
    facts = json.loads(shown.stdout)
    assert facts["names"] == ["kvstore://orders/n1", "10.0.0.1", "n1.example.com"]
    assert (facts["uses"], facts["days_left"]) == (["server", "client"], 3649)


def test_a_clients_certificate_is_none_of_a_node(certs: str) -> None:
    assert run_kvctl("cert", "client", "ann", "--dir", certs).exit_code == 0
    facts = json.loads(run_kvctl("cert", "show", f"{certs}/ann.crt", "-o", "json").stdout)
    assert (facts["subject"], facts["names"], facts["uses"]) == ("CN=ann,O=orders", [], ["client"])


def test_certificates_last_as_long_as_their_authority(certs: str) -> None:
    assert run_kvctl("cert", "node", "n1", "--host", "db1", "--dir", certs).exit_code == 0
    assert run_kvctl("cert", "client", "ann", "--dir", certs).exit_code == 0
    shown = [run_kvctl("cert", "show", f"{certs}/{name}.crt", "-o", "json") for name in ("ca", "n1", "ann")]
    assert len({json.loads(each.stdout)["valid_until"] for each in shown}) == 1


def test_the_authority_takes_the_name_in_the_file_beside_it_and_guesses_none(tmp_path: Path) -> None:
    certs = tmp_path / "certs"
    refused = run_kvctl("cert", "ca", "--dir", str(certs))
    assert (refused.exit_code, "--cluster NAME" in refused.stderr, certs.exists()) == (2, True, False)
    assert run_kvctl("init", "--name", "saas", str(tmp_path / "cluster.yaml")).exit_code == 0
    assert run_kvctl("cert", "ca", "--dir", str(certs)).exit_code == 0
    assert "O=saas" in run_kvctl("cert", "show", str(certs / "ca.crt")).stdout


def test_only_the_owner_may_read_keys(certs: str) -> None:
    assert run_kvctl("cert", "client", "ann", "--dir", certs).exit_code == 0
    for name in ("ca.key", "ann.key"):
        assert stat.S_IMODE(Path(certs, name).stat().st_mode) == 0o600


def test_nothing_is_replaced_unasked(certs: str) -> None:
    before = Path(certs, "ca.key").read_bytes()
    refused = run_kvctl("cert", "ca", "--cluster", "orders", "--dir", certs)
    assert refused.exit_code == 2
    assert "exist already" in refused.stderr
    assert Path(certs, "ca.key").read_bytes() == before
    assert run_kvctl("cert", "ca", "--cluster", "orders", "--dir", certs, "--force").exit_code == 0
    assert Path(certs, "ca.key").read_bytes() != before


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("client", "ca", "--force"), "authority's own name"),
        (("client", "../ann"), "expected a name that is valid as a file name"),
        (("node", "n1"), "--host"),
        (("show", "pyproject.toml"), "expected a PEM certificate"),
    ],
)
def test_mistakes_are_reported(certs: str, arguments: tuple[str, ...], message: str) -> None:
    more = () if arguments[0] == "show" else ("--dir", certs)
    refused = run_kvctl("cert", *arguments, *more)
    assert refused.exit_code == 2
    assert message in refused.stderr


def test_without_an_authority_the_next_step_is_named(tmp_path: Path) -> None:
    refused = run_kvctl("cert", "client", "ann", "--dir", str(tmp_path))
    assert refused.exit_code == 2
    assert "next: create it with kvctl cert ca" in refused.stderr


@pytest.mark.parametrize(
    ("days", "warning"), [(2, "expires in 2 days"), (100, "expires before "), (3650, None)]
)
def test_an_authority_that_ends_before_its_certificate_is_warned_of(tmp_path: Path, days, warning) -> None:
    assert run_kvctl("cert", "ca", "--cluster=a", "--days", str(days), "--dir", str(tmp_path)).exit_code == 0
    for words in (("client", "ann", "--days=825", "--dir", str(tmp_path)), ("show", f"{tmp_path}/ann.crt")):
        done = run_kvctl("cert", *words)
        assert done.exit_code == 0
        assert f"ca.crt {warning}" in done.stderr if warning else "warning" not in done.stderr
