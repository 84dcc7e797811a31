"""top: what nodes and shards do, again and again."""

from __future__ import annotations

import shutil
import time
from collections.abc import Mapping
from typing import Any, TypeAlias

import click

from kvstore.cli import output
from kvstore.cli.command import Command, pass_settings
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.cli.monitoring import samples as survey
from kvstore.cli.monitoring.samples import Figures, Survey, quantile
from kvstore.errors import KvError

Row: TypeAlias = dict[str, Any]

_HOME, _REST_CLEARED = "\x1b[H", "\x1b[J"
_LINES_AROUND = 5
"""On the screen, beside the rows of nodes and shards."""


@click.command(cls=Command, short_help="Follow what nodes and shards do.")
@click.option("--every", "every_s", type=DURATION, default="2s", show_default=True, metavar="DURATION")
@click.option("-n", "--count", type=click.IntRange(1), metavar="N", help="Stop after N looks.")
@pass_settings
def top(settings: Settings, every_s: float, count: int | None) -> None:
    """Show each node and each shard, the busiest first, until you stop it. All rates are those since the look
    before. On a terminal there are as many shards as it has room for.

    \b
    Nodes: shards that it leads, operations a second, p99 of requests and of log syncs, processor (100% is
    one core), memory, free disk.
    Shards: leader, term, log entries a second, keys, size, entries that the slowest replica is behind.

    \b
    Examples:
      kvctl top
      kvctl top -n 1 -o json
    """
    with settings.client() as client:
        before = survey.take(client, settings)
        while count is None or count > 0:
            time.sleep(every_s)
            try:
                now = survey.take(client, settings)
            except KvError as error:
                if count is not None:
                    raise
                output.say(f"kvctl: {error.detail}")
                continue
            _show(settings, now, node_rows(before, now), shard_rows(before, now))
            before = now
            count = None if count is None else count - 1


def node_rows(before: Survey, now: Survey) -> list[Row]:
    """In the order of their names. A node that can't be reached has no figures."""
    earlier, passed_s = dict(before.figures()), now.at_s - before.at_s
    rows = []
    for node in sorted(now.nodes, key=lambda each: str(each["id"])):
        name = node["id"]
        row = {"node": name, "up": node.get("up"), "leads": sum(s["leader"] == name for s in now.shards)}
        figures = now.seen[name].figures
        if figures is not None:
            row |= _node_figures(earlier.get(name, figures), figures, passed_s)
        rows.append(row)
    return rows


def _node_figures(before: Figures, now: Figures, passed_s: float) -> Row:
    def rate(name: str) -> float:
        # A node that was restarted counts from zero.
        return max(0.0, now.total(name) - before.total(name)) / passed_s

    return {
        "operations_per_s": round(rate("kv_requests_total"), 1),
        "request_p99_ms": _milliseconds(quantile(0.99, "kv_http_request_duration_seconds", before, now)),
        "sync_p99_ms": _milliseconds(quantile(0.99, "kv_wal_fsync_duration_seconds", before, now)),
        "processor_percent": round(100 * rate("process_cpu_seconds_total")),
        "memory_bytes": int(now.total("process_resident_memory_bytes")),
        "disk_free_bytes": int(now.total("kv_disk_free_bytes")),
    }


def _milliseconds(seconds: float | None) -> float | None:
    """None where nothing was measured, or more than the highest bound."""
    return None if seconds is None or seconds == float("inf") else round(seconds * 1000, 3)


def shard_rows(before: Survey, now: Survey) -> list[Row]:
    """Those without a leader first, then the busiest."""
    applied = {each["id"]: each.get("applied") for each in before.shards}
    sizes = _by_shard(now, "kv_storage_size_bytes")
    lags = _by_shard(now, "kv_raft_replication_lag_entries")
    rows = []
    for each in now.shards:
        shard, first, last = each["id"], applied.get(each["id"]), each.get("applied")
        entries = None if first is None or last is None else max(0, last - first)
        rows.append({
            "shard": shard,
            "leader": each["leader"],
            "term": each.get("term"),
            "entries_per_s": None if entries is None else round(entries / (now.at_s - before.at_s), 1),
            "keys": each.get("keys"),
            "size_bytes": sizes.get(str(shard)),
            "lag_entries": lags.get(str(shard)),
        })  # fmt: skip
    return sorted(rows, key=lambda row: (row["leader"] is not None, -(row["entries_per_s"] or 0)))


def _by_shard(now: Survey, name: str) -> dict[str, int]:
    """The largest figure that any node has of each shard."""
    found: dict[str, int] = {}
    for _, figures in now.figures():
        for labels, value in figures.of(name):
            found[labels["shard"]] = max(found.get(labels["shard"], 0), int(value))
    return found


def _show(settings: Settings, now: Survey, nodes: list[Row], shards: list[Row]) -> None:
    if settings.form() != "table":
        output.show(settings.form(), {"health": now.cluster.get("health"), "nodes": nodes, "shards": shards})
        return
    is_screen = output.is_terminal()
    if is_screen:
        room = shutil.get_terminal_size().lines - len(nodes) - _LINES_AROUND
        shards = shards[: max(1, room)]
        click.echo(_HOME + _REST_CLEARED, nl=False)
    click.echo(output.cell(f"{now.cluster.get('name')}: {now.cluster.get('health')}"))
    _table(nodes)
    click.echo()
    _table(shards)


def _table(rows: list[Row]) -> None:
    """Columns of all rows: the first may be a node without figures."""
    columns = list(dict.fromkeys(name for row in rows for name in row))
    output.table(
        [_heading(name) for name in columns], [[_cell(name, row) for name in columns] for row in rows]
    )


def _heading(name: str) -> str:
    for unit, short in (("_per_s", "/s"), ("_bytes", ""), ("_percent", " %"), ("_ms", " ms")):
        if name.endswith(unit):
            return name.removesuffix(unit).replace("_", " ") + short
    return name.replace("_", " ")


def _cell(name: str, row: Mapping[str, Any]) -> str:
    value = row.get(name)
    if value is None or not name.endswith("_bytes"):
        return output.cell(value)
    return f"{value / 1e9:.2f} GB" if value >= 1e9 else f"{value / 1e6:.1f} MB"
