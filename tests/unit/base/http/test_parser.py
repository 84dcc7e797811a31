"""The adapter to aiohttp's parser detects an incompatible version of aiohttp before a node serves."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from aiohttp.http_parser import HttpRequestParserPy

import kvstore
from kvstore.base.http import parser as http_parser
from kvstore.base.http.server import HttpServer
from kvstore.errors import Fatal
from tests.support.http_socket import Wire, echo, get


async def test_a_node_says_which_aiohttp_it_needs_before_it_listens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def changed(*arguments: Any, **named: Any) -> None:
        raise TypeError("unexpected keyword argument")

    monkeypatch.setattr(http_parser, "HttpRequestParser", changed)
    server = HttpServer(echo)
    with pytest.raises(Fatal, match=r"it works with aiohttp 3\."):
        await server.start("127.0.0.1", 0)
    assert server.addresses == []


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (get(), 200),
        (get().replace(b"1.1", b"1.0"), 200),
        (get().replace(b"GET", b"get"), 405),
        (get("/?a\nb"), 400),
        (get().replace(b"\r", b""), 400),
        (b"\x16\x03\x01", 400),
    ],
)
async def test_the_python_parser_serves_what_is_good_and_refuses_the_rest(
    sent: bytes, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_parser, "HttpRequestParser", HttpRequestParserPy)
    assert Wire().send(sent).startswith(b"HTTP/1.1 %d " % status)


@pytest.mark.slow
def test_requests_are_read_and_refused_alike_without_the_c_extension() -> None:
    files = [Path(__file__).with_name(name) for name in ("test_connection.py", "test_refusals.py")]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-qx", "-p", "no:cacheprovider", *files],
        env=os.environ | {"AIOHTTP_NO_EXTENSIONS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_nothing_else_uses_what_aiohttp_does_not_document() -> None:
    root = Path(kvstore.__file__).parent
    private = re.compile(r"^ *(?:from|import) aiohttp\.(?!(?:web|abc)\b)", re.MULTILINE)
    users = {str(path.relative_to(root)) for path in root.rglob("*.py") if private.search(path.read_text())}
    assert users == {"base/http/parser.py"}
