"""Reads and writes the keys of the etcd port for an undo. It implements `space.Space`."""

from collections.abc import Iterator
from dataclasses import dataclass

from kvstore.backup.undo.http_keys import digest
from kvstore.backup.undo.space import Found, OnSent, Saved, Write, send_changes
from kvstore.backup_format.undo import EtcdChange, Outcome
from kvstore.client.blocking.client import Client
from kvstore.client.transport import codec
from kvstore.reserved import ETCD_KEYS
from kvstore.store.etcd.space import lease_number


@dataclass
class EtcdKeys:
    client: Client
    prefix: bytes
    timeout_s: float

    def keys_in(self, records: Iterator[Saved]) -> Iterator[Saved]:
        return (record._replace(key=record.key.removeprefix(ETCD_KEYS)) for record in records)

    def digest_of(self, key: Saved) -> bytes:
        return digest(key)

    def scan(self) -> Iterator[Found]:
        for item in self.client.scan(prefix=ETCD_KEYS + self.prefix, timeout=self.timeout_s):
            yield Found(item.key.removeprefix(ETCD_KEYS), digest(item), item.revision, None)

    def is_alive(self, lease: str) -> bool:
        target = f"/v1/etcd/leases/{codec.path_segment(lease.encode())}"
        return bool(self.client.fetch("GET", target, timeout=self.timeout_s)["alive"])

    def write(self, writes: list[Write], on_sent: OnSent) -> list[Outcome]:
        changes = [
            EtcdChange(it.key, it.revision or 0, it.value, lease_number((it.lease or "").encode()))
            for it in writes
        ]
        return send_changes(self.client, "/v1/etcd/undo", changes, self.timeout_s, on_sent)
