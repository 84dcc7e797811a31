"""Serves the console's files, which lie in the folder `ui`. They hold no data and are public: the console
gets everything through the other routes, with its user's token."""

from functools import cache
from importlib import resources
from typing import Final, NamedTuple

from kvstore.base.encoding import api
from kvstore.base.http.messages import Request, Response
from kvstore.errors import NotFound
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import PUBLIC, Routes

PATH: Final = "/ui/"

_MEDIA: Final = {"html": b"text/html", "js": b"text/javascript", "css": b"text/css", "svg": b"image/svg+xml"}
_POLICY: Final = (
    b"Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    b"connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    b"require-trusted-types-for 'script'; trusted-types 'none'\r\n"
    b"X-Frame-Options: DENY\r\n"
    b"Cross-Origin-Resource-Policy: same-origin\r\n"
    b"Referrer-Policy: same-origin\r\n"
)
_UNCHANGED: Final = ("The browser already has this file.", None)


class _File(NamedTuple):
    head: bytes
    tag: str
    content: bytes


routes = Routes()


@routes.add(
    "GET",
    PATH,
    grant=PUBLIC,
    headers=("If-None-Match",),
    answers={200: ("HTML.", {"text/html": str}), 304: _UNCHANGED},
    errors=(),
)
def console(exchange: Exchange) -> None:
    """Show the console, for browsers."""
    console_file(exchange, "index.html")


@routes.add(
    "GET",
    PATH + "{name}",
    grant=PUBLIC,
    headers=("If-None-Match",),
    answers={200: ("The file.", {"text/*": str, "image/svg+xml": str}), 304: _UNCHANGED},
    errors=(404,),
)
def console_file(exchange: Exchange, name: str) -> None:
    """Send a script, the style sheet or the icon of the console."""
    file = _files().get(name)
    if file is None:
        raise NotFound(f"the console has no such file; it begins at {PATH}")
    # A proxy that compresses makes the tag weak, so look for it anywhere in the header.
    if file.tag in exchange.request.headers.get("If-None-Match", ""):
        exchange.respond(Response(304, file.head + exchange.head()))
    else:
        exchange.respond(Response(200, file.head + exchange.head(), file.content))


def is_looked_for(request: Request, path: str) -> bool:
    """Whether a person has opened the node's address in a browser. `Accept` cannot tell: some HTTP libraries
    ask for HTML. Browsers send this header with every navigation, also without TLS."""
    return path in ("/", "/ui") and request.method == "GET" and "Upgrade-Insecure-Requests" in request.headers


def redirect(exchange: Exchange) -> None:
    exchange.route = "console"
    # The location is relative, so that it is right below the path prefix of a proxy too.
    exchange.respond(Response(302, b"Location: ui/\r\n" + exchange.head()))


@cache
def _files() -> dict[str, _File]:
    """Read all files once. They are small, and so stay of one release if the package is replaced."""
    files = {}
    for entry in resources.files(__package__).joinpath("ui").iterdir():
        if media := _MEDIA.get(entry.name.rpartition(".")[2]):
            content = entry.read_bytes()
            tag = f'"{api.digest(16, content).hex()}"'
            head = b"Content-Type: %b; charset=utf-8\r\nETag: %b\r\n%b" % (media, tag.encode(), _POLICY)
            files[entry.name] = _File(head, tag, content)
    return files
