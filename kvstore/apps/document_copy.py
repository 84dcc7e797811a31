"""A local copy of the documents under one prefix, like policies or experiments, fed by a watch."""

from collections.abc import Callable

import msgspec

from kvstore.apps.document_file import DocumentFile, FilePath, Stored
from kvstore.client.changes import Change, Delete, Expire, Put, Resynced


class DocumentCopy[D]:
    """Holds the parsed documents by name. One thread applies changes, while other threads may read."""

    def __init__(
        self,
        prefix: bytes,
        parse: Callable[[str, bytes, int], D | None],
        *,
        keeps_last_readable: bool,
        file: FilePath | None = None,
    ) -> None:
        """`parse` takes a document's name, value and revision. It returns None if it cannot read the value,
        which a later release may have written. The copy then drops the document, or with
        `keeps_last_readable` keeps its previous version. With a `file`, the copy begins with the documents
        in it, and saves every change there."""
        self._prefix, self._parse, self._keeps_last_readable = prefix, parse, keeps_last_readable
        self.documents: dict[str, D] = {}
        self.unreadable: set[str] = set()
        self.was_read = False
        """Whether a snapshot of all documents has arrived, from the cluster or from the file."""
        self._stored: Stored = {}
        self._file = None if file is None else DocumentFile(file, prefix)
        if self._file is not None and (stored := self._file.load()) is not None:
            for name, (value, revision) in stored.items():
                self._put(self.documents, prefix + name.encode(), bytes(value), revision)
            self.was_read = True

    def apply(self, change: Change) -> None:
        match change:
            case Resynced(items):
                documents: dict[str, D] = {}
                self.unreadable.clear()
                for item in items:
                    self._put(documents, item.key, item.value, item.revision)
                self.documents, self.was_read = documents, True
            case Put(key, value, revision):
                self._put(self.documents, key, value, revision)
            case Delete(key) | Expire(key):
                self.documents.pop(self._name(key), None)
                self.unreadable.discard(self._name(key))
            case _:
                return
        if self._file is not None:
            self._stored = {name: self._stored[name] for name in self.documents}
            self._file.save(dict(self._stored))

    def _put(self, documents: dict[str, D], key: bytes, value: bytes, revision: int) -> None:
        name = self._name(key)
        document = self._parse(name, value, revision)
        if document is not None:
            documents[name] = document
            if self._file is not None:
                self._stored[name] = msgspec.Raw(value), revision
            self.unreadable.discard(name)
            return
        self.unreadable.add(name)
        if self._keeps_last_readable and name in self.documents:
            documents[name] = self.documents[name]
        else:
            documents.pop(name, None)

    def _name(self, key: bytes) -> str:
        return key.removeprefix(self._prefix).decode(errors="replace")
