"""Combines the metrics of all workers into the series that a single gateway has."""

import operator
from collections.abc import Callable, Iterable
from typing import Final

from prometheus_client.metrics_core import Metric

from kvstore.base.runtime.metrics import exposition_of
from kvstore.gateway.workers.messages import Series

type Samples = Iterable[tuple[Series, float]]

_NOT_SUMMED: Final[dict[str, Callable[[float, float], float]]] = {
    "kvgateway_backend_open": max,
    "kvgateway_build_info": max,
    "kvgateway_certificate_expires_seconds": min,
    "kvgateway_config_good": min,
    "process_start_time_seconds": min,
}


def samples_of(metrics: Iterable[Metric]) -> list[tuple[Series, float]]:
    return [
        (Series(each.name, each.type, each.documentation, name, tuple(labels.items())), float(value))
        for each in metrics
        for name, labels, value, *_ in each.samples
    ]


class Totals:
    def __init__(self) -> None:
        self._ended: dict[Series, float] = {}
        """The final counts of workers that have ended. They stay in the sums, because Prometheus treats a
        decreasing counter as a reset."""

    def keep(self, samples: Samples) -> None:
        """Keep the last counts of a worker that has ended."""
        _add(self._ended, (each for each in samples if each[0].kind != "gauge"))

    def exposition(self, samples: Samples) -> bytes:
        """The Prometheus text for the samples of all running workers."""
        values = dict(self._ended)
        _add(values, samples)
        metrics: dict[str, Metric] = {}
        for series, value in values.items():
            if series.family not in metrics:
                metrics[series.family] = Metric(series.family, series.help, series.kind)
            metrics[series.family].add_sample(series.name, dict(series.labels), value)
        return exposition_of(metrics.values())


def _add(values: dict[Series, float], samples: Samples) -> None:
    for series, value in samples:
        combine = _NOT_SUMMED.get(series.family, operator.add)
        values[series] = combine(values[series], value) if series in values else value
