"""Backup files, in which every changed or missing byte is detected, and the pacing of a backup."""

import io
from typing import Any

import msgspec
import pytest

from kvstore.backup_format import blocks, manifest
from kvstore.backup_format.manifest import BackupFile, Manifest, ShardFile
from kvstore.backup_format.pace import REST_S_MAX, Pace
from kvstore.backup_format.rows import KeyRow
from kvstore.errors import Corrupt, Unsupported

ROWS = [[b"a", b"1", "text/plain", b"lease", 7], [b"b", b"\x00\xff", None, None, None]]
WHOLE = Manifest(
    1, "0.2.0", "demo", "c1", "2026-01-02T03:04:05+00:00", BackupFile("leases"), BackupFile("records"),
    [ShardFile("shard-0", 2, 90, "ab", shard=0, revision=9, clock_ms=5)],
)  # fmt: skip


def shard_file() -> bytes:
    return blocks.pack(ROWS[:1]) + blocks.pack(ROWS[1:]) + blocks.pack(())


def rows_in(content: bytes) -> list[Any]:
    return [row for block in blocks.read(io.BytesIO(content), "shard-0") for row in block.rows]


def test_rows_come_back_as_they_were() -> None:
    assert rows_in(shard_file()) == ROWS


def test_the_bytes_of_a_block_stay_what_they_are() -> None:
    assert blocks.pack([[b"k", b"v", None, None, None]]).hex() == "0000000baf1fbef19195c4016bc40176c0c0c0"
    assert blocks.pack(()).hex() == "00000001c478125590"


def test_every_changed_or_missing_byte_of_a_file_is_found() -> None:
    whole = shard_file()
    damaged = [whole[:at] + bytes((whole[at] ^ 1 << bit,)) + whole[at + 1 :]
               for at in range(len(whole)) for bit in range(8)]  # fmt: skip
    damaged += [whole[:at] + whole[at + 1 :] for at in range(len(whole))]
    damaged += [whole[:at] for at in range(len(whole))] + [whole + b"\x00"]
    for content in damaged:
        with pytest.raises(Corrupt):
            rows_in(content)


def test_every_changed_or_missing_byte_of_a_manifest_is_found() -> None:
    whole = manifest.encode(WHOLE)
    assert manifest.decode(whole, "m") == WHOLE
    for at in range(len(whole)):
        for content in (whole[:at] + bytes((whole[at] ^ 1,)) + whole[at + 1 :], whole[:at] + whole[at + 1 :]):
            with pytest.raises(Corrupt):
                manifest.decode(content, "m")


def test_a_later_format_is_named() -> None:
    with pytest.raises(Unsupported, match="format 4; this release reads 1 to 3"):
        manifest.decode(manifest.encode(msgspec.structs.replace(WHOLE, format=4)), "m")


def test_a_backup_does_not_pause_while_reads_are_quick() -> None:
    pace = Pace()
    assert [pace.rest_s(took_s, 1000, 100_000) for took_s in (0.01, 0.015, 0.02, 0.01)] == [0.0] * 4


def test_the_pause_grows_with_the_delay_of_a_read() -> None:
    pace = Pace()
    pace.rest_s(0.01, 1000, 100_000)
    assert 0 < pace.rest_s(0.03, 1000, 100_000) < pace.rest_s(0.06, 1000, 100_000) < REST_S_MAX
    assert pace.rest_s(9.0, 1000, 100_000) == REST_S_MAX
    assert pace.rest_s(0.04, 4000, 400_000) == 0.0, "more takes longer"


def test_many_small_shards_of_a_busy_store_rest_no_longer_than_one_with_all_their_rows() -> None:
    pace = Pace()
    pace.rest_s(0.002, 1, 20)
    assert 0 < sum(pace.rest_s(0.5, 1, 20) for _ in range(200)) <= REST_S_MAX


def test_pauses_keep_a_backup_within_its_rate_limit() -> None:
    assert Pace(1e6).rest_s(0.1, 10, 500_000) == pytest.approx(0.4)


@pytest.mark.parametrize(
    ("row", "golden"),
    [
        (KeyRow(b"k", None), "92c4016bc0"),
        (KeyRow(b"k", b""), "95c4016bc400c0c0c0"),
        (KeyRow(b"k", b"v", "t", b"l", 9, 7, 5, 3), "98c4016bc40176a174c4016c09070503"),
        (KeyRow(b"k", None, revision=7), "98c4016bc0c0c0c0070000"),
    ],
)
def test_a_row_has_the_golden_bytes(row: KeyRow, golden: str) -> None:
    assert msgspec.msgpack.encode(row.packed()).hex() == golden
    assert KeyRow(*row.packed()) == row
