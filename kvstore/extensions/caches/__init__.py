"""Caches whose entries are kept in the memory of the shards' leaders, and are not replicated."""

from kvstore import reserved
from kvstore.extensions.caches import http
from kvstore.extensions.caches.service import Caches
from kvstore.extensions.extension import Extension, Metric
from kvstore.rules.access.grants import ADMIN
from kvstore.rules.caches.definition import document_of, parse_definition
from kvstore.service.documents.kind import DocumentKind
from kvstore.wire import peer


def _metric(name: str, count: str, text: str) -> Metric:
    def samples(caches: Caches) -> dict[tuple[str, ...], float]:
        return {(cache,): getattr(pool.counts(), count) for cache, pool in caches.pools.by_name.items()}

    return Metric(name, text, ("cache",), samples)


EXTENSION = Extension(
    DocumentKind(
        prefix=reserved.CACHES,
        # Listing all caches needs `admin`, because the grant `cache NAME` covers only one cache.
        grant=ADMIN,
        singular="cache",
        plural="caches",
        normalize=lambda document: document_of(parse_definition(document)),
        load=lambda name, document, revision: (parse_definition(document), revision),
        loads_at_once=True,
        count_max=lambda limits: limits.caches_max,
    ),
    schema=http.Cache,
    service=Caches,
    routes=http.routes,
    metrics=(
        _metric("kv_cache_entries", "entries", "Entries that this node holds in memory."),
        _metric("kv_cache_bytes", "bytes", "Memory that this node's entries take."),
        _metric("kv_cache_hits_total", "hits", "Reads that found an entry."),
        _metric("kv_cache_misses_total", "misses", "Reads that found no entry."),
        _metric("kv_cache_evictions_total", "evictions", "Entries that were evicted to make room."),
    ),
    messages={peer.ForwardCached: lambda caches: caches.pools.on_forwarded},
)
