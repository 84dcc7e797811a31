"""`GET /v1/watch`: a stream of changes."""

from typing import Final

from kvstore.base.encoding import api
from kvstore.base.http.messages import BodyStream, Response
from kvstore.errors import InvalidArgument
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Parameter, Routes
from kvstore.ports.http.watch_lines import STYLES, Event

NOT_BUFFERED: Final = b"Cache-Control: no-store\r\nX-Accel-Buffering: no\r\n"
"""Asks proxies to pass on a stream as it comes."""

routes = Routes()


@routes.add(
    "GET",
    "/v1/watch",
    grant="read",
    parameters=(
        Parameter("key", "bytes", "Watch this key. Repeat it for up to 1,000 keys.", is_repeatable=True),
        Parameter("prefix", "bytes", "Watch all keys that begin with these bytes."),
        Parameter("from", "string", "Resume at this position: the `pos` of an event or of a scan."),
        Parameter("prev", "boolean", "Add the item that each change replaced."),
        Parameter("consistency", "string", "With stale, a standby serves the watch.", choices=("stale",)),
    ),
    headers=("Last-Event-ID",),
    answers={200: ("A stream of events.", {"application/x-ndjson": Event, "text/event-stream": str})},
    errors=(413, 429, 503, 504),
)
async def watch(exchange: Exchange) -> None:
    """Stream the changes of some keys, of a prefix, or of all keys, as lines of JSON. `Accept:
    text/event-stream` sends server-sent events."""
    request, query, watches = exchange.request, exchange.query, exchange.service.watches
    api.choice_of(query, "consistency", ("stale",), "stale")
    if "key" in query and "prefix" in query:
        raise InvalidArgument("give either key or prefix, not both", parameter="prefix")
    is_sse = api.wants(request.headers, "text/event-stream", "application/x-ndjson")
    style = STYLES[is_sse, api.flag_of(query, "prev")]
    # A browser that reconnects repeats the URL, and names the last event that it received in this header.
    position = request.headers.get("Last-Event-ID") or api.text_of(query, "from")
    plan = await watches.plan(
        exchange, api.values_of(request.target, "key"), query.get("prefix", b""), position
    )
    media = b"text/event-stream" if is_sse else b"application/x-ndjson"
    head = b"Content-Type: %b\r\n%b%b" % (media, NOT_BUFFERED, exchange.head())

    def open_stream() -> BodyStream:
        exchange.count_stream()
        return exchange.respond_stream(head)

    if request.method == "HEAD":
        exchange.respond(Response(200, head))
    else:
        request.on_gone = (await watches.open(exchange, plan, style, open_stream)).close
