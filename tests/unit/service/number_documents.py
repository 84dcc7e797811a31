"""A kind of document that holds a number."""

from kvstore.service.documents.kind import DocumentKind

PREFIX = b"_limits/"
KIND = DocumentKind(PREFIX, "limit", "number", "numbers", int, lambda _, n, __: b"%d" % n, loads_at_once=True)
