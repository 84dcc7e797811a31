"""Loads a node's certificates, reloads them while it runs, and warns before they expire."""

import logging
from collections.abc import Callable
from os.path import dirname, join
from typing import Final

from kvstore.base.config import Config
from kvstore.base.config.settings import PeerTlsFiles, TlsFiles
from kvstore.base.runtime.protocols import Runtime
from kvstore.base.tls.certificates import Certificate, CertificateError, PemFiles, node_uri
from kvstore.errors import Fatal
from kvstore.server.assembly import PROTOCOLS
from kvstore.types import NodeId

log = logging.getLogger(__name__)

REFRESH_S: Final = 5.0


class NodeCertificates:
    """The certificate of each port, or None if that port has no TLS. A protocol that needs other ALPN names
    has a separate entry in `more`, which is loaded from the same files as `client`."""

    def __init__(
        self,
        client: Certificate | None,
        peer: Certificate | None,
        wall_clock: Callable[[], float],
        **more: Certificate,
    ) -> None:
        self.client = client
        self.peer = peer
        ports = {"client": client, "peer": peer, **more}
        self.by_port = {port: each for port, each in ports.items() if each is not None}
        self._wall_clock = wall_clock
        self._warned = ""

    def warning(self) -> str:
        """A warning about the validity periods of the certificates. Empty if there is no problem."""
        now = self._wall_clock()
        # Both ports often use the same certificate, so drop duplicate warnings.
        return "; ".join(dict.fromkeys(filter(None, (each.warning(now) for each in self.by_port.values()))))

    def is_any_invalid(self) -> bool:
        return not all(each.shown.dates.are_valid(self._wall_clock()) for each in self.by_port.values())

    def seconds_left(self) -> dict[str, float]:
        """For each port, the time until its certificate or one of its authorities expires."""
        now = self._wall_clock()
        return {port: each.shown.dates.seconds_left(now) for port, each in self.by_port.items()}

    def keep_fresh(self, runtime: Runtime) -> None:
        """Reload changed certificate files now and every `REFRESH_S`."""
        if self.by_port:
            self._refresh(runtime, lambda: runtime.call_later(REFRESH_S, lambda: self.keep_fresh(runtime)))

    def reload(self, runtime: Runtime) -> None:
        """Reload the certificate files on SIGHUP, and log the outcome."""
        what = (
            "reading the certificates again"
            if self.by_port
            else "this node has no certificates to read again"
        )
        log.info("SIGHUP: %s; other changes of the configuration take a restart", what)
        self._refresh(runtime, lambda: None, is_asked=True)

    def _refresh(self, runtime: Runtime, then: Callable[[], object], *, is_asked: bool = False) -> None:
        def refresh() -> None:
            for each in self.by_port.values():
                each.refresh(self._wall_clock(), is_asked=is_asked)

        def go_on(_result: object, error: BaseException | None) -> None:
            if error is not None:
                log.error("reading the certificates again failed: %r", error)
            if (warning := self.warning()) != self._warned:
                self._warned = warning
                if warning:
                    log.warning("%s", warning)
            then()

        runtime.in_thread(refresh, go_on, thread="certificates")


def load(config: Config, me: NodeId, wall_clock: Callable[[], float]) -> NodeCertificates:
    """Load the certificates that the configuration names. Raises `Fatal` if a file is unusable."""
    client = peer = None
    more: dict[str, Certificate] = {}
    section = "client"
    try:
        if config.tls.client is not None:
            client = Certificate(files_of(config, me, config.tls.client))
            for each in PROTOCOLS:
                if each.tls_protocols and getattr(config.node(me), each.setting):
                    more[each.setting] = Certificate(
                        files_of(config, me, config.tls.client), protocols=each.tls_protocols
                    )
        section = "peer"
        if config.tls.peer is not None:
            peer = Certificate(
                files_of(config, me, config.tls.peer), is_mutual=True, uri=node_uri(config.cluster, me)
            )
    except CertificateError as error:
        raise Fatal(f"{config.file}: tls.{section}: {error}") from error
    return NodeCertificates(client, peer, wall_clock, **more)


def files_of(config: Config, me: NodeId, written: TlsFiles | PeerTlsFiles) -> PemFiles:
    """This node's paths for a section of `config.tls`."""
    paths = (written.certificate, written.key, written.ca)
    found = [path and join(dirname(config.file), path.replace("{node}", me)) for path in paths]
    return PemFiles(found[0] or "", found[1] or "", found[2])
