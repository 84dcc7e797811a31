"""Metrics for the node and the gateway, exported in the Prometheus text format.

A "cell" holds the value of one metric for one combination of labels. Cells are plain Python objects, used
instead of the counters of prometheus_client because those take a lock for each increment.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.samples import Sample

from kvstore.base.runtime.measures import Histogram

CONTENT_TYPE = b"Content-Type: text/plain; version=0.0.4; charset=utf-8\r\n"


class Number:
    """One labelled counter or gauge: read and write `value`."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value: float = 0


class Family[Cell: Number | Histogram]:
    """A metric, with one cell per combination of labels. Hot paths look their cell up once and keep it."""

    def __init__(
        self, name: str, help_text: str, labels: Sequence[str], make: Callable[[], Cell], kind: str
    ) -> None:
        self.name = name
        self.help = help_text
        self.label_names = tuple(labels)
        self.kind = kind
        self.cells: dict[tuple[str, ...], Cell] = {}
        self._make = make

    def of(self, *labels: str) -> Cell:
        """The cell for these label values. It is created on first use."""
        assert len(labels) == len(self.label_names), f"{self.name} has labels {self.label_names}"
        cell = self.cells.get(labels)
        if cell is None:
            cell = self.cells[labels] = self._make()
        return cell

    def show(self, cell: Cell, *labels: str) -> None:
        """Export a cell that another component owns and updates."""
        self.cells[labels] = cell

    def export(self) -> Metric:
        if self.kind == "histogram":
            return self._export_histogram()
        kind = CounterMetricFamily if self.kind == "counter" else GaugeMetricFamily
        metric = kind(self.name, self.help, labels=self.label_names)
        for labels, cell in self.cells.items():
            assert isinstance(cell, Number)
            metric.add_metric(labels, cell.value)
        return metric

    def _export_histogram(self) -> Metric:
        metric = HistogramMetricFamily(self.name, self.help, labels=self.label_names)
        for labels, cell in self.cells.items():
            assert isinstance(cell, Histogram)
            buckets: list[tuple[str, float]] = []
            running = 0
            for bound, count in zip((*map(str, map(float, cell.bounds)), "+Inf"), cell.counts, strict=True):
                running += count
                buckets.append((bound, running))
            metric.add_metric(labels, buckets, cell.total)
        return metric


class Metrics:
    """All metrics of a process. `counter`, `gauge` and `histogram` each add a family."""

    def __init__(self) -> None:
        self.families: list[Family[Any]] = []
        self._costly_fillers: list[Callable[[], None]] = []
        self._fillers: list[Callable[[], None]] = []

    def counter(self, name: str, help_text: str, labels: Sequence[str] = ()) -> Family[Number]:
        return self._add(Family(name, help_text, labels, Number, "counter"))

    def gauge(self, name: str, help_text: str, labels: Sequence[str] = ()) -> Family[Number]:
        return self._add(Family(name, help_text, labels, Number, "gauge"))

    def histogram(
        self, name: str, help_text: str, bounds: Sequence[float], labels: Sequence[str] = ()
    ) -> Family[Histogram]:
        return self._add(Family(name, help_text, labels, lambda: Histogram(bounds), "histogram"))

    def _add[Cell: Number | Histogram](self, family: Family[Cell]) -> Family[Cell]:
        self.families.append(family)
        if not family.label_names:
            family.of()
        return family

    def on_scrape(self, fill: Callable[[], None]) -> None:
        """Call `fill` before each export, to set gauges and to copy counters that are kept elsewhere."""
        self._fillers.append(fill)

    def on_full_scrape(self, fill: Callable[[], None]) -> None:
        """Like `on_scrape`, for costly metrics. They are filled only for a full scrape, and not for
        `select`."""
        self._costly_fillers.append(fill)

    def collect(self) -> Iterable[Metric]:
        """Implements the Collector protocol of prometheus_client."""
        for fill in self._fillers + self._costly_fillers:
            fill()
        return [family.export() for family in self.families]

    def select(self, names: Collection[str]) -> list[Sample]:
        """The series of the named families, which may be standard process metrics too."""
        for fill in self._fillers:
            fill()
        own = [family.export() for family in self.families if family.name in names]
        process = (each for metric in ProcessCollector(registry=None).collect() for each in metric.samples)
        return [each for metric in own for each in metric.samples] + [s for s in process if s.name in names]

    def exposition(self, **labels: str) -> bytes:
        """All families and the standard process metrics, with `labels` added to each series."""
        metrics = [*self.collect(), *ProcessCollector(registry=None).collect()]
        for metric in metrics if labels else ():
            metric.samples = [each._replace(labels=labels | each.labels) for each in metric.samples]
        return exposition_of(metrics)


def exposition_of(metrics: Iterable[Metric]) -> bytes:
    """The metrics in the Prometheus text format."""

    class Collected:
        def collect(self) -> Iterable[Metric]:
            return metrics

    registry = CollectorRegistry(auto_describe=False)
    registry.register(Collected())
    return generate_latest(registry)


def merged(expositions: Iterable[bytes]) -> bytes:
    """Join several texts in the Prometheus format into one. A label must tell their series apart. The lines
    are regrouped, because the format requires all lines of a metric family to be adjacent."""
    families: dict[bytes, list[bytes]] = {}
    for text in expositions:
        for family in (b"\n" + text).split(b"\n# HELP ")[1:]:
            help_line, type_line, *series = family.rstrip(b"\n").split(b"\n")
            families.setdefault(type_line, [b"# HELP " + help_line, type_line]).extend(series)
    return b"".join(line + b"\n" for lines in families.values() for line in lines)
