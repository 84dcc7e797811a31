"""An authority and certificates in a directory, as `kvctl cert` creates them."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvstore.base.tls.certificates import PemFiles
from kvstore.cli.security import authority


class Certificates:
    def __init__(self, directory: Path, cluster: str = "demo") -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self._made = authority.make_ca(cluster, 3650)
        self.ca = str(directory / "ca.crt")
        Path(self.ca).write_bytes(self._made.certificate)

    def node(self, name: str, days: int = 30, begins: int = 0, hosts: tuple[str, ...] = ()) -> PemFiles:
        """A node certificate that is valid for `days`, starting `begins` days from now."""
        return self._write(name, days, ("127.0.0.1", "localhost", *hosts), begins)

    def client(self, name: str) -> PemFiles:
        return self._write(name, 30, ())

    def _write(self, name: str, days: int, hosts: tuple[str, ...], begins: int = 0) -> PemFiles:
        begins_at = datetime.now(UTC) + timedelta(days=begins)
        made = authority.issue(self._made.certificate, self._made.key, name, days, hosts, begins_at)
        files = PemFiles(str(self.directory / f"{name}.crt"), str(self.directory / f"{name}.key"), self.ca)
        Path(files.certificate).write_bytes(made.certificate)
        Path(files.key).write_bytes(made.key)
        return files


def signed(name, issuer=None, *, days=30, is_authority=False, for_client=False):
    """A certificate and its key, as a third-party authority issues them. Expired if `days` is negative."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder(issuer[0].subject if issuer else subject, subject, key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=100))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(is_authority, None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    )
    if for_client:
        builder = builder.add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
        )
    return builder.sign(issuer[1] if issuer else key, hashes.SHA256()), key


def written(directory: Path, chain, authorities) -> PemFiles:
    """Write the output of `signed` to own.crt, own.key and ca.crt."""
    pem = serialization.Encoding.PEM
    for name, made in (("own.crt", chain), ("ca.crt", authorities)):
        (directory / name).write_bytes(b"".join(each.public_bytes(pem) for each, _ in made))
    key = chain[0][1].private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (directory / "own.key").write_bytes(key)
    return PemFiles(*(str(directory / name) for name in ("own.crt", "own.key", "ca.crt")))
