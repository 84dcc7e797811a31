"""The shell's prompt, with history and completion. Only this module uses prompt_toolkit."""

import os
import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from prompt_toolkit import PromptSession
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document
from prompt_toolkit.history import FileHistory, History, InMemoryHistory

from kvstore.cli import output
from kvstore.cli.command import LazyGroup
from kvstore.cli.global_settings import Settings
from kvstore.cli.shell.suggestions import last_word, suggestions


def typed_lines(root: LazyGroup, settings: Settings) -> Iterator[str]:
    """Yields lines until Ctrl-D. Ctrl-C discards the line that is being typed."""
    session = PromptSession[str](
        output.cell(f"{settings.context or settings.endpoint_list()[0]}> "),
        history=_history(),
        completer=_Completer(root, settings),
        complete_in_thread=True,
        complete_while_typing=False,
    )
    while True:
        try:
            # Pasted text may have several lines.
            lines = session.prompt().split("\n")
        except KeyboardInterrupt:
            continue
        except EOFError:
            return
        yield from lines


class _Completer(Completer):
    def __init__(self, root: LazyGroup, settings: Settings) -> None:
        self._root = root
        self._settings = settings

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterator[Completion]:
        words, begun, typed = last_word(document.text_before_cursor)
        for word, meaning in suggestions(self._root, self._settings, words, begun):
            yield Completion(shlex.quote(word), -len(typed), display=word, display_meta=meaning)


class _FileHistory(FileHistory):
    def store_string(self, string: str) -> None:
        # Pasted text may have several lines.
        if kept := "\n".join(line for line in string.split("\n") if not line.startswith(" ")):
            # A full disk must not keep an operator from typing commands.
            with suppress(OSError):
                super().store_string(kept)


def _history() -> History:
    path = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state") / "kvctl" / "history"
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Lines hold values, so only the user may read them.
        os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
    except OSError as error:
        output.warn(f"the history is not saved: {path}: {error.strerror}")
        return InMemoryHistory()
    return _FileHistory(path)
