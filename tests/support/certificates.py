"""An authority and certificates in a directory, as `kvctl cert` makes them."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from kvstore.cli import authority
from kvstore.tls.certificates import Files


class Certificates:
    def __init__(self, directory: Path, cluster: str = "demo") -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self._made = authority.make_ca(cluster, 30)
        self.ca = str(directory / "ca.crt")
        Path(self.ca).write_bytes(self._made.certificate)

    def node(self, name: str, days: int = 30, begins: int = 0, hosts: tuple[str, ...] = ()) -> Files:
        """Valid for `days`, which begin `begins` days from now."""
        return self._write(name, days, ("127.0.0.1", "localhost", *hosts), begins)

    def client(self, name: str) -> Files:
        return self._write(name, 30, ())

    def _write(self, name: str, days: int, hosts: tuple[str, ...], begins: int = 0) -> Files:
        begins_at = datetime.now(UTC) + timedelta(days=begins)
        made = authority.issue(self._made.certificate, self._made.key, name, days, hosts, begins_at)
        files = Files(str(self.directory / f"{name}.crt"), str(self.directory / f"{name}.key"), self.ca)
        Path(files.certificate).write_bytes(made.certificate)
        Path(files.key).write_bytes(made.key)
        return files
