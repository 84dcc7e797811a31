"""A scripted cluster whose change stream is followed."""

from typing import Any

import msgspec

from tests.sim.clients.stream_clients import ChangeReader, Copy, full_backup
from tests.sim.stages.bank import JSON
from tests.sim.stages.script import N1, Script


def followed(script: Script, *, reads: bool = True) -> ChangeReader:
    return ChangeReader(script, *full_backup(script)).restart(reads=reads)


def started(**options: Any) -> Script:
    script = Script(**options)
    script.start()
    return script


def assert_like_a_backup(reader: ChangeReader) -> Copy:
    copy, (_, backup) = reader.caught_up(), full_backup(reader.script)
    assert (copy.rows, copy.leases, copy.records) == (backup.rows, backup.leases, backup.records)
    return copy


def grant(script: Script, lease: str, ttl: str = "1h") -> None:
    body = msgspec.json.encode({"id": lease, "ttl": ttl})
    assert script.ask(N1, "POST", "/v1/leases", body, JSON).status in (200, 201)
