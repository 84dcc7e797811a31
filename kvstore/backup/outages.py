"""Tells the operator why a copy waits."""

from kvstore.backup.events import Notice, OnEvent, Trouble
from kvstore.base.tls.failures import tells_of_refusal
from kvstore.errors import KvError


class Outage:
    """Reports the first error of each outage, and its first refused certificate. Only new connections check
    certificates, so a refusal often begins during a restart."""

    def __init__(self, awaited: str, report: OnEvent) -> None:
        self._awaited, self._report = awaited, report
        self._has_begun = self._has_refusal = False

    def on_error(self, error: KvError) -> None:
        refusals = [f"{at}: {what}" for at, what in error.fields.get("tried", ()) if tells_of_refusal(what)]
        if refusals and not self._has_refusal:
            self._has_refusal = True
            self._report(Trouble(f"waiting for a valid certificate: {self._awaited} at {refusals[0]}"))
        elif not self._has_begun:
            self._report(Notice(f"waiting for {self._awaited}: {error.detail}"))
        self._has_begun = True

    def on_answer(self) -> None:
        if self._has_begun:
            self._has_begun = self._has_refusal = False
            self._report(Notice(f"{self._awaited} answers again"))
