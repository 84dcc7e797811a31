"""Finds settings in cluster.yaml that are valid alone but cannot work together."""

import re
from collections.abc import Iterator

from kvstore.base.config.addresses import split_address
from kvstore.base.config.settings import KIB, Config

RING_POINTS_MAX = 20_000
"""Maximum points of one node on the hash ring. More would slow placement down without improving balance."""
_TOKEN_HASH = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}\.[0-9a-z]{1,16}:[0-9a-f]{64}")


def contradictions(config: Config, *, is_founded: bool = False) -> Iterator[tuple[str, str]]:
    """Yield the path and the problem of each contradiction. Pass `is_founded` if the cluster already exists.
    `replication` is then not checked, because it has no effect any more and `nodes` may be incomplete."""
    yield from _contradictions_of_nodes(config)
    if not is_founded and config.replication % 2 == 0:
        yield "replication", f"expected an odd number, found {config.replication}: an even one only adds cost"
    if not is_founded and config.replication > len(config.nodes):
        yield "replication", f"expected at most the {len(config.nodes)} nodes there are"
    if config.shards & (config.shards - 1):
        yield "shards", f"expected a power of two, found {config.shards}"
    for host in config.browser_hosts:
        if not re.fullmatch(r"\*|(\*\.)?[\w-]+(\.[\w-]+)*\.?", host, re.ASCII):
            expected = 'expected names like "kv.example.com" or "*.example.com", in ASCII and without a port'
            yield "browser_hosts", f"{expected}, found {host!r:.100}"
    if config.admin_token_hash and not _TOKEN_HASH.fullmatch(config.admin_token_hash):
        # The value is not shown, because it may be the token itself.
        yield "admin_token_hash", 'expected a token\'s id and its SHA-256, like "admin.5e884898:9f86…0a08"'
    for entry in config.redis.outside_addresses:
        try:
            split_address(entry.partition("=")[2])
        except ValueError:
            yield "redis.outside_addresses", f'expected entries like "n1=host:6379", found {entry!r:.100}'
    limits, timeouts = config.limits, config.timeouts
    if timeouts.election_ms_max <= timeouts.election_ms_min:
        yield "timeouts.election_ms_max", f"expected more than election_ms_min ({timeouts.election_ms_min})"
    for name in ("heartbeat_ms", "election_ms_min", "election_ms_max"):
        if getattr(timeouts, name) % timeouts.tick_ms:
            yield f"timeouts.{name}", f"expected a multiple of tick_ms ({timeouts.tick_ms})"
    if timeouts.heartbeat_ms * 3 > timeouts.election_ms_min:
        yield "timeouts.heartbeat_ms", f"expected at most 1/3 of election_ms_min ({timeouts.election_ms_min})"
    if timeouts.lease_ms * 10 > timeouts.election_ms_min * 9:
        yield "timeouts.lease_ms", f"expected at most 9/10 of election_ms_min ({timeouts.election_ms_min})"
    if limits.value_bytes_max > limits.batch_bytes_max:
        yield "limits.batch_bytes_max", f"expected at least value_bytes_max ({limits.value_bytes_max})"
    largest = limits.batch_bytes_max + limits.key_bytes_max
    if limits.shard_queue_bytes_max < largest:
        yield "limits.shard_queue_bytes_max", f"expected room for one batch: at least {largest}"
    needed = 4 * max(limits.batch_bytes_max, config.redis.write_bytes_max, config.etcd.request_bytes_max)
    if 0 < limits.requests_bytes_max < needed:
        yield "limits.requests_bytes_max", f"expected 0, or four times the largest request: at least {needed}"
    if limits.header_bytes_max < 3 * limits.key_bytes_max + KIB:
        yield "limits.header_bytes_max", "expected at least 3 x key_bytes_max + 1024, for percent-encoding"


def _contradictions_of_nodes(config: Config) -> Iterator[tuple[str, str]]:
    if not config.nodes:
        yield "nodes", "expected at least one node"
    used_ids: dict[str, str] = {}
    used_addresses: dict[tuple[str, int], str] = {}
    for number, node in enumerate(config.nodes):
        path = f"nodes[{number}]"
        if node.id in used_ids:
            yield f"{path}.id", f"expected an id of its own, found {node.id!r} as in {used_ids[node.id]}"
        used_ids[node.id] = path
        for name in ("client", "peer", "resp", "etcd"):
            address = getattr(node, name)
            if address is None:
                continue
            where = split_address(address)
            if where in used_addresses:
                problem = f"expected an address of its own, found {address!r} as in {used_addresses[where]}"
                yield f"{path}.{name}", problem
            used_addresses[where] = f"{path}.{name}"
        if node.weight * config.virtual_nodes > RING_POINTS_MAX:
            yield f"{path}.weight", f"expected at most {RING_POINTS_MAX} points on the ring (x virtual_nodes)"
        if node.bind is not None and not re.fullmatch(r"[0-9A-Fa-f.:]+", node.bind):
            yield f"{path}.bind", f"expected an IP address without a port, found {node.bind!r}"
