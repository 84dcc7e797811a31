"""A small certificate authority (CA) that creates PEM keys and certificates."""

import ipaddress
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.base.tls.certificates import node_uri
from kvstore.base.tls.dates import Period
from kvstore.base.tls.names import server_names

CA_DAYS: Final = 3650
CLOCK_SKEW: Final = timedelta(minutes=5)
"""New certificates are backdated by this much, because other machines' clocks may be behind."""
COMMON_NAME_CHARS_MAX: Final = 64
"""The limit of RFC 5280, appendix A. Checked here because older versions of `cryptography` do not check
it."""
_HOST_NAME: Final = re.compile(r"(\*\.)?[\w.-]+", re.ASCII)
_SERVER, _CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


class KeyPair(NamedTuple):
    """A certificate and its private key, both as PEM."""

    certificate: bytes
    key: bytes


def make_ca(cluster: str, days: int) -> KeyPair:
    """Creates a CA. The cluster's name goes into the subject's organization field, where `issue` reads it."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(f"{cluster} CA", cluster)
    usage, now = _key_usage(is_authority=True), datetime.now(UTC)
    builder = (
        _builder(name, name, key, now, now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
    )
    return _pem(builder.sign(key, hashes.SHA256()), key)


def issue(
    ca_certificate: bytes,
    ca_key: bytes,
    name: str,
    days: int | None,
    hosts: Sequence[str] = (),
    begins_at: datetime | None = None,
) -> KeyPair:
    """Issues a certificate: for the node `name` if `hosts` are given, otherwise for a client. Without `days`
    it lasts as long as the CA.

    Raises ValueError if the CA's files or a host name are invalid."""
    authority = x509.load_pem_x509_certificate(ca_certificate)
    try:
        signer = serialization.load_pem_private_key(ca_key, None)
    except TypeError:
        raise ValueError("ca.key is encrypted: expected a key without a password") from None
    if not isinstance(signer, ec.EllipticCurvePrivateKey) or signer.public_key() != authority.public_key():
        raise ValueError("ca.key is not the key of ca.crt")
    begins_at = begins_at or datetime.now(UTC)
    ends_at = authority.not_valid_after_utc if days is None else begins_at + timedelta(days=days)
    if days is None and ends_at <= begins_at:
        raise ValueError(f"ca.crt has expired, on {ends_at:%Y-%m-%d}")
    cluster = _first(authority.subject, NameOID.ORGANIZATION_NAME)
    key = ec.generate_private_key(ec.SECP256R1())
    usages = [_SERVER, _CLIENT] if hosts else [_CLIENT]
    authority_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    builder = (
        _builder(_name(name, cluster), authority.subject, key, begins_at, ends_at)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(is_authority=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(authority_key, critical=False)
    )
    if hosts:
        uri = x509.UniformResourceIdentifier(node_uri(cluster, name))
        spellings = [each for host in hosts for each in server_names(host)]
        names = x509.SubjectAlternativeName([uri, *map(_host, spellings)])
        builder = builder.add_extension(names, critical=False)
    return _pem(builder.sign(signer, hashes.SHA256()), key)


def describe(pem: bytes) -> dict[str, Any]:
    """Returns the main fields of the first certificate in `pem`. Raises ValueError if there is none."""
    certificate = _certificates(pem)[0]
    names: list[str] = []
    uses: list[str] = []
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            names = [str(name.value) for name in extension.value]
        elif isinstance(extension.value, x509.ExtendedKeyUsage):
            known = {_SERVER: "server", _CLIENT: "client"}
            uses = [known.get(use, use.dotted_string) for use in extension.value]
        elif isinstance(extension.value, x509.BasicConstraints) and extension.value.ca:
            uses = ["authority"]
    left = certificate.not_valid_after_utc - datetime.now(UTC)
    return {
        "subject": certificate.subject.rfc4514_string(),
        "issuer": certificate.issuer.rfc4514_string(),
        "names": names,
        "uses": uses,
        "valid_from": certificate.not_valid_before_utc.isoformat(),
        "valid_until": certificate.not_valid_after_utc.isoformat(),
        "days_left": left.days,
        "sha256": certificate.fingerprint(hashes.SHA256()).hex(),
    }


def identify(pem: bytes) -> tuple[str, str]:
    """The common name and the SHA-256 of the first certificate. Raises ValueError if there is none."""
    certificate = x509.load_pem_x509_certificates(pem)[0]
    return _first(certificate.subject, NameOID.COMMON_NAME), certificate.fingerprint(hashes.SHA256()).hex()


def warnings(file: str, pem: bytes, ca_file: str, ca_pem: bytes) -> list[str]:
    """Returns expiry warnings for the first certificate in `pem` and for its CAs.

    Each of them gets a warning if it expires soon. A CA also gets one if it expires before that first
    certificate. The CAs are the other certificates in `pem`, and those in `ca_pem` (may be empty) that signed
    a certificate in `pem`. `file` and `ca_file` name the two sources in the warnings.

    Raises ValueError if `pem` has no certificate."""
    own, *chain = _certificates(pem)
    above = [(file, each) for each in chain]
    with suppress(ValueError):
        signers = [each for each in _certificates(ca_pem) if _has_signed(each, [own, *chain])]
        above += [(ca_file, each) for each in signers if each not in (own, *chain)]
    found = [_warning(file, own)]
    for source, each in above:
        name, end = f"the authority {each.subject.rfc4514_string()!r} in {source}", each.not_valid_after_utc
        is_earlier = end < own.not_valid_after_utc - CLOCK_SKEW
        found.append(
            _warning(name, each) or (f"{name} expires before {file}, on {end:%Y-%m-%d}" if is_earlier else "")
        )
    return [each for each in found if each]


def _warning(name: str, certificate: x509.Certificate) -> str:
    begins_at, ends_at = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return Period(name, begins_at.timestamp(), ends_at.timestamp()).warning(datetime.now(UTC).timestamp())


def _has_signed(authority: x509.Certificate, certificates: Sequence[x509.Certificate]) -> bool:
    for each in certificates:
        with suppress(ValueError, TypeError, InvalidSignature):
            each.verify_directly_issued_by(authority)
            return True
    return False


def _certificates(pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError:
        raise ValueError("expected a PEM certificate") from None


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    begins_at: datetime,
    ends_at: datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins_at - CLOCK_SKEW)
        .not_valid_after(ends_at)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _name(common: str, organization: str) -> x509.Name:
    if len(common) > COMMON_NAME_CHARS_MAX:
        raise ValueError(
            f"a certificate's name has at most {COMMON_NAME_CHARS_MAX} characters: {common!r:.80}"
        )
    parts = [(NameOID.ORGANIZATION_NAME, organization), (NameOID.COMMON_NAME, common)]
    return x509.Name([x509.NameAttribute(kind, text) for kind, text in parts])


def _first(name: x509.Name, kind: x509.ObjectIdentifier) -> str:
    found = name.get_attributes_for_oid(kind)
    if not found:
        raise ValueError("ca.crt names no cluster: expected one that `kvctl cert ca` has created")
    return str(found[0].value)


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        if not _HOST_NAME.fullmatch(host):
            raise ValueError(
                f"{host!r} is not a host: expected one name or IP address, without scheme or port"
            ) from None
        return x509.DNSName(host)


def _key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    kept = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    pem = serialization.Encoding.PEM
    return KeyPair(certificate.public_bytes(pem), key.private_bytes(pem, *kept))
