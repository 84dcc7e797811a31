"""Keeps a node from starting with ports that would serve strangers, unless its settings say `insecure`."""

from kvstore.base.config import Config, ConfigError, NodeConfig
from kvstore.base.config.exposure import OPT_OUT, exposed_ports, needs_authentication, plain_ports
from kvstore.errors import Fatal
from kvstore.files import OsFiles
from kvstore.node.boot.identity import peek
from kvstore.node.meta.cluster_map import ClusterMap, ClusterSettings
from kvstore.node.meta.map_updater import read_saved
from kvstore.rules.access import directory
from kvstore.types import NodeId

TURN_ON = "authentication (run `kvctl auth enable` while the nodes have the setting below)"
FOUND_CLOSED = "a first administrator (set admin_token_hash, as `kvctl init --hosts` does)"


def check_start(config: Config, me: NodeId, data: str) -> None:
    """Raise ConfigError if the settings or the data directory show that the node lacks a protection."""
    node = config.node(me)
    if needs_authentication(config, node):
        check(config, node, _missing_authentication(config, me, data))


def check_file(config: Config) -> list[str]:
    """Like `check_start` for all nodes, without their directories. Returns warnings."""
    for node in config.nodes:
        check(config, node)
    if config.admin_token_hash or not any(needs_authentication(config, node) for node in config.nodes):
        return []
    return [
        f"{config.file}: without admin_token_hash, the nodes start only in a cluster that has authentication "
        "on already: add --node and --data to check that"
    ]


def check(config: Config, node: NodeConfig, missing_authentication: str = "") -> None:
    """Raise ConfigError, which names both ways out, if the node needs a protection that it lacks."""
    plain = plain_ports(config, node)
    missing = [_missing_tls(config, plain)] if plain else []
    missing += [missing_authentication] if missing_authentication else []
    if missing and needs_authentication(config, node):
        raise ConfigError(
            config.file,
            "",
            f"node {node.id} listens beyond loopback ({', '.join(exposed_ports(node))}), and would serve "
            f"strangers. Either give it {' and '.join(missing)}: see 'Secure a cluster' in the manual. "
            f"Or, if everybody who can reach it may read and change all data, set {OPT_OUT}",
        )


def _missing_tls(config: Config, plain: list[str]) -> str:
    sections = sorted({"tls.peer" if port == "peer" else "tls.client" for port in plain})
    strictly = ", without allow_plain" if config.tls.allow_plain else ""
    proxy = "; client_tls_by_proxy if a proxy encrypts for clients" if "tls.client" in sections else ""
    return f"TLS (set {' and '.join(sections)}{strictly}{proxy})"


def _missing_authentication(config: Config, me: NodeId, data: str) -> str:
    """Empty also if the directory does not tell. The node then refuses clients until it has the users."""
    files, saved = OsFiles(), ClusterMap({}, ClusterSettings(config.replication, config.virtual_nodes))
    try:
        identity = peek(files, data, config.cluster, me, config.file)
        if identity is None or identity.accepted is None or not identity.is_member:
            return "" if config.admin_token_hash else FOUND_CLOSED
        read_saved(files, data, saved)
    except Fatal, OSError:
        return ""  # The start fails anyway, with a better message about the directory.
    if saved.access:
        return "" if directory.decode(saved.access).mode == directory.ON else TURN_ON
    return TURN_ON if saved.revision and not identity.accepted.admin_token_hash else ""
