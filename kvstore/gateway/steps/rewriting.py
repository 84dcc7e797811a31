"""Applies a route's changes to the path, the Host and other headers of requests and responses."""

import re

from kvstore.base.http.messages import Response
from kvstore.gateway.backends.links import moved, moved_cookies
from kvstore.gateway.backends.target import Target
from kvstore.gateway.call import GatewayCall
from kvstore.gateway.settings import HeaderSettings
from kvstore.gateway.steps.routes import requested_host


class Rewriting:
    """`strip_prefix` must cover the start of every path that the route matches."""

    def __init__(
        self,
        strip_prefix: str | None = None,
        preserve_host: bool = False,
        request_headers: HeaderSettings | None = None,
        response_headers: HeaderSettings | None = None,
        rewrite_cookie_paths: bool = False,
    ) -> None:
        # Match the prefix by its number of segments, not by its text: a caller may percent-encode it.
        self._prefix = re.compile("/[^/]*" * (strip_prefix or "").rstrip("/").count("/"))
        self._preserves_host = preserve_host
        self._moves_cookies = rewrite_cookie_paths
        self._request_edit = _HeaderEdit(request_headers or HeaderSettings())
        self._response_edit = _HeaderEdit(response_headers or HeaderSettings())

    def request_head(self, call: GatewayCall, target: Target) -> str:
        """The request line and the header lines for `target`, without those that frame the body."""
        prefix = self._prefix_of(call)
        path = target.path + call.path.removeprefix(prefix) or "/"
        host = self._host_of(call)
        fields = f"{call.fields}X-Forwarded-Prefix: {prefix}\r\n" if prefix else call.fields
        host_line = f"Host: {host}\r\n" if host else target.host_line
        return f"{call.method} {path}{call.query} HTTP/1.1\r\n{host_line}{self._request_edit(fields)}"

    def response_lines(self, lines: bytes, call: GatewayCall, target: Target) -> bytes:
        """The header lines of `target`'s response, as the caller gets them."""
        prefix = self._prefix_of(call)
        if prefix != target.path:
            host, scheme = self._host_of(call).encode(), call.scheme.encode()
            lines = moved(lines, target.path.encode(), prefix.encode(), host, scheme)
            if self._moves_cookies:
                lines = moved_cookies(lines, target.path.encode(), prefix.encode())
        return self._response_edit(lines.decode("latin-1")).encode("latin-1")

    def redirect_to_slash(self, call: GatewayCall) -> None:
        """A step that redirects `/app` to `/app/`, where the relative links of the backend's page work."""
        is_page = call.method in ("GET", "HEAD") and call.request.upgrade is None
        if is_page and call.path == self._prefix_of(call):
            head = f"Location: {call.path}/{call.query}\r\nX-Request-Id: {call.id}\r\n"
            call.respond(Response(308, head.encode("utf-8", "surrogateescape")))

    def _host_of(self, call: GatewayCall) -> str:
        return requested_host(call.request) if self._preserves_host else ""

    def _prefix_of(self, call: GatewayCall) -> str:
        found = self._prefix.match(call.path)
        assert found is not None, "the route's pattern begins with the prefix"
        return found[0]


class _HeaderEdit:
    def __init__(self, settings: HeaderSettings) -> None:
        self._dropped = frozenset(name.lower() for name in (*settings.set, *settings.remove))
        self._added = "".join(f"{name}: {value}\r\n" for name, value in settings.set.items())

    def __call__(self, lines: str) -> str:
        if not self._dropped:
            return lines
        kept = [each for each in lines.split("\r\n") if each.partition(":")[0].lower() not in self._dropped]
        return "\r\n".join(kept) + self._added
