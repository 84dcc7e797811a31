"""`kvstored --join`: join a running cluster with an empty data directory, or restart a node that has joined.

Options that are not given are detected: this machine's address on the route to the cluster, the first free
ports, and the host name. They are saved in a cluster.yaml in the data directory, which may be edited.
"""

import base64
import json
import logging
import socket
import ssl
import time
from collections.abc import Mapping
from os.path import dirname, isabs
from typing import Any, Final, NamedTuple

import msgspec

from kvstore import levels
from kvstore.base.config import Config, ConfigError, NodeConfig, parse_config, split_address
from kvstore.base.config.addresses import with_port
from kvstore.base.config.exposure import needs_authentication
from kvstore.base.config.settings import PeerTlsFiles, Tls, TlsFiles
from kvstore.base.config.writing import by_path
from kvstore.base.http.single_request import request_once
from kvstore.base.runtime import systemd
from kvstore.base.tls.certificates import CertificateError, check_host, client_context
from kvstore.errors import Fatal, OutcomeUnknown
from kvstore.files import OsFiles, join
from kvstore.node.boot.identity import DataDirectory
from kvstore.node.features import Features
from kvstore.node.meta.joining import CONFIG, certificate_files, enter, has_entered
from kvstore.rules.access.tokens import id_of
from kvstore.server import exposure
from kvstore.server.certificates import files_of
from kvstore.types import NodeId

log = logging.getLogger(__name__)

CLIENT_PORT: Final = 7401
PEER_PORT: Final = 7501
ANSWER_S: Final = 10.0
OPTIONAL_ANSWER_S: Final = 2.0
RETRY_S: Final = 1.0
LOOPBACK: Final = ("127.0.0.1", "::1")
PORTS_TRIED: Final = 1000
_PROTECTIONS: Final = ("KVSTORE_INSECURE", "KVSTORE_CLIENT_TLS_BY_PROXY")
_ANY_CLUSTER: Final = "{cluster: any, nodes: [{id: any, client: 'any:1', peer: 'any:2'}]}"


class Contact(NamedTuple):
    """The member named by `--join`: its client address, and the credentials for requests to it."""

    address: str
    tls: ssl.SSLContext | None = None
    token: str | None = None

    def __str__(self) -> str:
        return self.address


def contact_of(address: str, certificates: str | None, me: NodeId, token: str | None) -> Contact:
    """Parse the options for reaching the cluster. Raises `ConfigError`.

    `certificates` is the directory of this node's certificates. If it is given, TLS is used unless the
    address begins with `http://`."""
    scheme, _, address = address.rstrip("/").rpartition("://")
    scheme = scheme.lower()
    try:
        split_address(address)
    except ValueError as error:
        raise ConfigError("--join", "", str(error)) from None
    if scheme not in ("", "http", "https"):
        log.warning("--join: %s:// is ignored: expected http:// or https://", scheme)
    if scheme == "https" and certificates is None:
        raise ConfigError("--join", "", "expected --tls DIR with the certificates of this node")
    if token is not None and id_of(token) is None:
        raise ConfigError("--token", "", "expected a token like kv_..., as `kvctl node add` prints it")
    if certificates is None or scheme == "http":
        return Contact(address, None, token)
    own = {kind: path.format(node=me) for kind, path in certificate_files(certificates).items()}
    try:
        context = client_context(own["ca"], own["certificate"], own["key"])
    except CertificateError as error:
        raise ConfigError("--tls", "", str(error)) from None
    return Contact(address, context, token)


def configuration(
    contact: Contact,
    me: NodeId,
    data: str,
    given: dict[str, Any],
    environment: Mapping[str, str],
    certificates: str | None = None,
    settings: Config | None = None,
) -> Config:
    """Join the cluster if the node has not done so, retrying until it answers, and return the configuration.
    `given` holds the fields of `NodeConfig` that the command line sets. `settings` replace the saved ones.

    Raises: ConfigError; Fatal, if the cluster refuses the node or the data directory is another's; OSError.
    """
    files = OsFiles()
    is_restart = has_entered(files, data)
    if not is_restart:
        expected = settings or _assumed(contact, certificates, environment)
        _enter(files, contact, me, data, given, certificates, expected)
    if settings is None:
        config = saved_configuration(data, me, given, environment)
    else:
        config = following(settings, saved := saved_configuration(data, me, {}, {}), me, given)
        _log_unused(saved, config, me)
    if is_restart and _is_same_cluster(config, contact):
        config = _with_present_addresses(config, contact, me)
    if certificates is None or settings is not None:
        return config
    return msgspec.structs.replace(config, tls=_tls_with(certificates, config))


def following(settings: Config, saved: Config, me: NodeId, given: dict[str, Any]) -> Config:
    """Return `settings` with the nodes of `saved`. Of its own saved entry, this node keeps only what a join
    detects. Raises `ConfigError`."""
    if settings.cluster != saved.cluster:
        problem = f"expected {saved.cluster!r}, which this node has joined, found {settings.cluster!r}"
        raise ConfigError(settings.file, "cluster", problem)
    kept = {name: getattr(saved.node(me), name) for name in ("id", "client", "peer", "host")}
    nodes = (_described(kept | given) if each.id == me else each for each in saved.nodes)
    return msgspec.structs.replace(settings, nodes=tuple(nodes))


def _log_unused(saved: Config, config: Config, me: NodeId) -> None:
    before, now = (by_path(each) | msgspec.structs.asdict(each.node(me)) for each in (saved, config))
    for path, value in before.items():
        if value not in (None, "", now.get(path)):
            log.warning("%s: %s: %s is no longer used, because of --settings", saved.file, path, value)


def _tls_with(certificates: str, config: Config) -> Tls:
    """Return the `tls` section with the files in `certificates`, the directory given by `--tls`. Paths that
    an operator wrote by hand are kept."""
    own, tls = certificate_files(certificates), config.tls
    if tls.client is None and tls.peer is None:
        # Allow plain connections, because other nodes and clients may not use TLS yet.
        log.warning(
            "--tls: both ports speak TLS, and accept plain connections too. To refuse those, write the "
            "section `tls` into %s",
            config.file,
        )
        return Tls(TlsFiles(**own), PeerTlsFiles(**own), allow_plain=True)
    for port in ("client", "peer"):
        files = getattr(tls, port)
        if files is None:
            continue
        written = {kind: path for kind, path in msgspec.structs.asdict(files).items() if path is not None}
        if written.items() <= certificate_files(dirname(files.certificate)).items() and isabs(
            files.certificate
        ):
            tls = msgspec.structs.replace(tls, **{port: type(files)(**{kind: own[kind] for kind in written})})
        else:
            log.warning("--tls is not used for the %s port: %s names other files", port, config.file)
    return tls


def _is_same_cluster(config: Config, contact: Contact) -> bool:
    """Whether `contact` answers and belongs to the configured cluster."""
    try:
        found = _ask(contact, "GET", "/v1/info", None, OPTIONAL_ANSWER_S)[1]["cluster"]
    except OSError, ValueError, LookupError:
        return False
    if found != config.cluster:
        log.warning(
            "--join has no effect: %s is in cluster %r, and this data directory belongs to cluster %r",
            contact,
            found,
            config.cluster,
        )
    return bool(found == config.cluster)


def _with_present_addresses(config: Config, contact: Contact, me: NodeId) -> Config:
    """Return `config` with the other nodes' current addresses, which may all have changed since our last run.
    If the cluster does not answer, return `config` unchanged."""
    try:
        _status, answer, _ = _ask(contact, "GET", "/v1/nodes", None, OPTIONAL_ANSWER_S)
        rows = {row["id"]: {"client": row["client"], "peer": row["peer"]} for row in answer["nodes"]}
    except OSError, ValueError, LookupError, TypeError:
        return config
    nodes = [
        msgspec.structs.replace(each, **rows[each.id]) if each.id != me and each.id in rows else each
        for each in config.nodes
    ]
    return msgspec.structs.replace(config, nodes=tuple(nodes))


def saved_configuration(
    data: str, me: NodeId, given: dict[str, Any], environment: Mapping[str, str]
) -> Config:
    """Return the configuration that was saved at the join. `given` holds the fields of this node that the
    command line overrides. Raises `ConfigError` or `OSError`."""
    path = join(data, CONFIG)
    if not (files := OsFiles()).exists(path):
        raise ConfigError(
            "--join", "", f"{path} is missing: this node has not joined. A founder starts with --config"
        )
    config = parse_config(files.read(path), file=path, environment=environment, is_founded=True)
    nodes = [
        _described(msgspec.structs.asdict(each) | given) if each.id == me else each for each in config.nodes
    ]
    return msgspec.structs.replace(config, nodes=tuple(nodes))


def _enter(
    files: OsFiles,
    contact: Contact,
    me: NodeId,
    data: str,
    given: dict[str, Any],
    certificates: str | None,
    expected: Config,
) -> None:
    """`expected` has the protections with which the node would run."""
    # Use only routes that every user may call (/v1/info, /v1/routes, /v1/auth/self): a join token permits no
    # other reads.
    cluster_info, reached_from = _wait_for(contact, "GET", "/v1/info")
    routes, _ = _wait_for(contact, "GET", "/v1/routes")
    if routes.get("feature_level", 0) < levels.OLDEST:
        raise Fatal(
            f"the cluster is below feature level {levels.OLDEST}, so this release cannot join it. Upgrade "
            "the cluster first, or join with the release that it runs"
        )
    if reached_from in LOOPBACK:
        # The member that we are asking runs on this machine. Other nodes cannot reach us at a loopback
        # address, so advertise the same host as that member does.
        reached_from = _host_of(cluster_info["node"], routes)
    found = {
        "id": me,
        "client": given.get("client") or _free_address(reached_from, CLIENT_PORT),
        "peer": given.get("peer") or _free_address(reached_from, PEER_PORT),
        "host": socket.gethostname(),
    }
    mine, features = _described(found | given), Features()
    if needs_authentication(expected, mine):
        is_enforced = _wait_for(contact, "GET", "/v1/auth/self")[0].get("is_enforced")
        exposure.check(expected, mine, "" if is_enforced else exposure.TURN_ON)
    _check_certificate(expected, mine)
    directory = DataDirectory.open(files, data, cluster_info["cluster"], me, config_file=str(contact))
    try:
        request = msgspec.structs.asdict(mine) | {
            "directory": directory.identity.directory.hex(),
            "release": features.release,
            "feature_level": features.supported,
        }
        # The node announces its etcd and Redis ports itself, once it runs.
        del request["resp"], request["etcd"], request["bind"], request["cores"], request["core_ports"]
        answer, _ = _wait_for(contact, "POST", "/v1/nodes", request)
        enter(files, directory, mine, base64.b64decode(answer["welcome"]), certificates)
    finally:
        directory.release()
    log.info("node %s is a member of cluster %r now, and gets its share", mine.id, cluster_info["cluster"])


def _check_certificate(expected: Config, mine: NodeConfig) -> None:
    """Raise `ConfigError` if clients would refuse the node at its address. Its peers verify only its id, so
    they would admit it. Behind a proxy, clients see the proxy's certificate."""
    if expected.tls.client is None or expected.client_tls_by_proxy:
        return
    host = split_address(mine.client)[0]
    try:
        check_host(files_of(expected, NodeId(mine.id), expected.tls.client), host)
    except CertificateError as error:
        raise ConfigError(
            "--join",
            "",
            f"clients would refuse node {mine.id} at {mine.client}, so it has not joined: {error}. Replace "
            f"the certificate (kvctl cert node {mine.id} --host {host} --force), or give --client with a "
            "host that it has",
        ) from None


def _assumed(contact: Contact, certificates: str | None, environment: Mapping[str, str]) -> Config:
    """The protections that a node without --settings will have, as far as is known before the cluster has
    admitted it. Raises `ConfigError`."""
    variables = {name: text for name, text in environment.items() if name in _PROTECTIONS}
    config = parse_config(_ANY_CLUSTER, file="--join", environment=variables, is_founded=True)
    if certificates is None:
        return config
    own = certificate_files(certificates)
    client = None if contact.tls is None else TlsFiles(**own)
    return msgspec.structs.replace(config, tls=Tls(client, PeerTlsFiles(**own)))


def _described(fields: Mapping[str, Any]) -> NodeConfig:
    """Validate the fields of a node. A mere port stands for that port at the client address. Raises
    `ConfigError`."""
    fields = dict(fields)
    for name in ("client", "peer", "resp", "etcd"):
        if name in ("resp", "etcd") and (fields.get(name) or "").isdecimal():
            fields[name] = with_port(fields["client"], int(fields[name]))
        try:
            if fields.get(name) is not None:
                split_address(fields[name])
        except ValueError as error:
            raise ConfigError(f"--{name}", "", str(error)) from None
    try:
        return msgspec.convert(fields, NodeConfig)
    except msgspec.ValidationError as error:
        raise ConfigError("command line", "", str(error)) from None


def _host_of(node: str, answer: dict[str, Any]) -> str:
    return next(split_address(row["client"])[0] for row in answer["nodes"] if row["id"] == node)


def _free_address(host: str, first: int) -> str:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in range(first, first + PORTS_TRIED):
        try:
            socket.create_server((host, port), family=family).close()
        except OSError:
            continue
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    raise Fatal(f"no port of {host} from {first} to {first + PORTS_TRIED - 1} is free: choose a port")


def _wait_for(
    contact: Contact, method: str, path: str, body: dict[str, Any] | None = None
) -> tuple[dict[str, Any], str]:
    """Retry a request until it succeeds, and return the answer and the local address of the connection.
    Raises `Fatal` if the cluster refuses the request."""
    last_problem = ""
    while True:
        try:
            status, answer, reached_from = _ask(contact, method, path, body)
        except (OSError, ValueError) as error:
            problem = f"{contact} does not answer: {error}"
        else:
            if status < 300:
                return answer, reached_from
            problem = f"{contact}: {answer.get('detail', f'status {status}')}"
            if not answer.get("retryable") and status != OutcomeUnknown.http_status:
                raise Fatal(problem)
        if problem != last_problem:
            log.warning("%s; trying again", problem)
            last_problem = problem
        systemd.report(f"waiting: {problem}")
        time.sleep(RETRY_S)


def _ask(
    contact: Contact, method: str, path: str, body: dict[str, Any] | None, timeout_s: float = ANSWER_S
) -> tuple[int, dict[str, Any], str]:
    address = split_address(contact.address)
    answer = request_once(
        address, path, timeout_s, method=method, document=body, tls=contact.tls, token=contact.token
    )
    content = json.loads(answer.body)
    if not isinstance(content, dict):
        raise ValueError(f"{method} {path} was answered with something else than an object")
    return answer.status, content, answer.local_host
