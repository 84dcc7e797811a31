"""Loading certificates from files: which are accepted or refused, and reloading after a change."""

import logging
import ssl
import time
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.base.tls.certificates import Certificate, CertificateError, PemFiles, client_context
from tests.support.certificates import Certificates, signed, written

DAY_S = 86_400


@pytest.fixture
def made(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


def test_a_certificate_reports_its_names_and_dates(made: Certificates) -> None:
    shown = Certificate(made.node("n1", days=30), uri="kvstore://demo/n1").shown
    assert shown.uris == ("kvstore://demo/n1",)
    assert shown.begins_at < time.time() < shown.ends_at
    assert abs(shown.ends_at - time.time() - 30 * DAY_S) < 60


def test_a_warning_comes_14_days_before_the_end(made: Certificates) -> None:
    certificate = Certificate(made.node("n1"))
    ends_at = certificate.shown.ends_at
    assert certificate.warning(ends_at - 14.1 * DAY_S) == ""
    assert certificate.warning(ends_at - 13 * DAY_S).endswith("n1.crt expires in 13 days")
    assert certificate.warning(ends_at + 1).endswith("n1.crt has expired")
    assert certificate.warning(0).endswith("n1.crt is not valid yet")
    assert [certificate.shown.dates.are_valid(at) for at in (0, ends_at - 1, ends_at)] == [False, True, False]


def test_what_cannot_be_used_is_refused_by_name(made: Certificates, tmp_path: Path) -> None:
    one, two = made.node("n1"), made.node("n2")
    nonsense = tmp_path / "nonsense"
    nonsense.write_text("hello")
    for files, message in (
        (one._replace(key=two.key), "n2.key is not the key of "),
        (one._replace(certificate=str(tmp_path / "none")), "none: No such file"),
        (one._replace(certificate=str(nonsense)), "expected a PEM certificate in "),
        (one._replace(ca=str(nonsense)), "nonsense: expected PEM certificates of authorities"),
        (made.client("ann"), "ann.crt is not a certificate for a server"),
    ):
        with pytest.raises(CertificateError, match=message):
            Certificate(files)
    with pytest.raises(
        CertificateError, match="expected the name kvstore://demo/n2, found kvstore://demo/n1"
    ):
        Certificate(one, uri="kvstore://demo/n2")
    with pytest.raises(CertificateError, match="none: No such file"):
        client_context(str(tmp_path / "none"))


def test_changed_files_are_taken_over(made: Certificates) -> None:
    certificate = Certificate(made.node("n1", days=30))
    before = certificate.shown
    certificate.refresh(time.time())
    assert certificate.shown is before
    made.node("n1", days=60)
    certificate.refresh(time.time())
    assert certificate.shown.ends_at > before.ends_at + 29 * DAY_S


def test_a_bad_new_file_keeps_the_old_one_and_is_logged_once(
    made: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    files = made.node("n1")
    certificate = Certificate(files)
    before = certificate.shown
    Path(files.key).write_text("half a key")
    with caplog.at_level(logging.ERROR):
        certificate.refresh(time.time())
        certificate.refresh(time.time())
    assert certificate.shown is before
    assert len(caplog.records) == 1
    made.node("n1")
    certificate.refresh(time.time())
    assert certificate.shown is not before


def test_an_expired_new_file_does_not_replace_a_valid_one(made: Certificates) -> None:
    certificate = Certificate(made.node("n1", days=30))
    before = certificate.shown
    made.node("n1", days=1)
    certificate.refresh(time.time() + 2 * DAY_S)
    assert certificate.shown is before


def test_an_encrypted_key_is_refused_without_asking_the_terminal(made: Certificates) -> None:
    from cryptography.hazmat.primitives import serialization

    files = made.node("n1")
    key = serialization.load_pem_private_key(Path(files.key).read_bytes(), None)
    locked = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"secret"),
    )
    Path(files.key).write_bytes(locked)
    with pytest.raises(CertificateError, match="without a password"):
        Certificate(PemFiles(files.certificate, files.key))


def test_a_new_certificate_is_taken_once_it_is_valid(made: Certificates, caplog) -> None:
    certificate = Certificate(made.node("n1"))
    before = certificate.shown
    made.node("n1", begins=1)
    for _ in range(2):
        certificate.refresh(time.time())
    assert certificate.shown is before
    certificate.refresh(time.time() + DAY_S)
    assert certificate.shown.begins_at > before.begins_at
    assert caplog.text.count("n1.crt is used once it is valid") == 1


def test_a_waiting_certificate_is_forgotten_when_its_file_changes(made: Certificates) -> None:
    certificate = Certificate(made.node("n1"))
    before = certificate.shown
    files = made.node("n1", begins=1)
    certificate.refresh(time.time())
    Path(files.certificate).write_text("taken back")
    certificate.refresh(time.time() + DAY_S)
    assert certificate.shown is before


def shake_hands(client: ssl.SSLContext, server: ssl.SSLContext) -> bool:
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = (
        client.wrap_bio(back, there, server_hostname="localhost"),
        server.wrap_bio(there, back, server_side=True),
    )
    try:
        for side in sides * 2:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return all(side.getpeercert() for side in sides)


def test_the_issuing_authority_is_enough_as_ca_and_its_siblings_stay_untrusted(tmp_path: Path) -> None:
    root = signed("root", is_authority=True)
    issuing, sibling = (signed(name, root, is_authority=True) for name in ("issuing", "sibling"))
    files = written(tmp_path, [signed("n1", issuing), issuing], [issuing])
    shown = Certificate(files, is_mutual=True).shown
    assert shake_hands(shown.dialling, shown.accepting)
    assert shake_hands(client_context(files.ca, files.certificate, files.key), shown.accepting)
    written(tmp_path, [signed("stranger", sibling), sibling, root], [issuing])
    assert not shake_hands(client_context(files.ca, files.certificate, files.key), shown.accepting)


@pytest.mark.parametrize(
    ("root_days", "issuing_days", "warning"),
    [
        (99, 99, ""),
        (2, 99, "the authority 'root' in ca.crt expires in 2 days"),
        (99, 3, "the authority 'issuing' in own.crt expires in 3 days"),
        (-1, 99, "the authority 'root' in ca.crt has expired"),
    ],
)
def test_the_end_of_an_authority_is_warned_of(tmp_path: Path, root_days, issuing_days, warning) -> None:
    root = signed("root", days=root_days, is_authority=True)
    issuing = signed("issuing", root, days=issuing_days, is_authority=True)
    unrelated = signed("unrelated", days=200, is_authority=True)
    certificate = Certificate(written(tmp_path, [signed("n1", issuing), issuing], [unrelated, root]))
    assert certificate.warning(time.time()).replace(f"{tmp_path}/", "") == warning
    assert round(certificate.shown.dates.seconds_left(time.time()) / DAY_S) == min(
        root_days, issuing_days, 30
    )


def test_an_authority_of_others_counts_until_it_ends_and_afterwards_if_none_is_left(tmp_path: Path) -> None:
    root, others = signed("root", is_authority=True), signed("others", days=2, is_authority=True)
    beside = Certificate(written(tmp_path, [signed("n1", root)], [root, others]))
    alone = Certificate(written(tmp_path, [signed("n1", root)], [others]))
    assert "'others'" in beside.warning(time.time())
    assert beside.warning(time.time() + 3 * DAY_S) == ""
    assert alone.warning(time.time() + 3 * DAY_S).endswith("ca.crt has expired")


def test_a_self_signed_certificate_is_named_once(tmp_path: Path) -> None:
    own = signed("n1", days=2, is_authority=True)
    files = written(tmp_path, [own], [own])._replace(ca=None)
    assert Certificate(files).warning(time.time()) == f"{files.certificate} expires in 2 days"
