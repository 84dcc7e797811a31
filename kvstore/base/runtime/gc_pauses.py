"""Measures the total time that the process has spent in garbage collection."""

import gc
from collections.abc import Callable


class GcPauses:
    def __init__(self, now: Callable[[], float]) -> None:
        self.seconds = 0.0
        self._now = now
        self._began_at = 0.0

    def start(self) -> None:
        gc.callbacks.append(self._on_phase)

    def stop(self) -> None:
        gc.callbacks.remove(self._on_phase)

    def _on_phase(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._began_at = self._now()
        else:
            self.seconds += self._now() - self._began_at
