"""A token that comes from a file or a Secret ends with a newline."""

import pytest

from kvstore.cli.security.access import new_token
from kvstore.client import arguments
from kvstore.errors import InvalidArgument
from kvstore.gateway.config.reading import parse


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_clients_and_gateways_drop_only_the_trailing_newline(end: str) -> None:
    token, _ = new_token("ann")
    text = "store: ['a:1']\nbackends: {b: {urls: ['http://b']}}\nroutes: [{match: '/*', backend: b}]"
    assert parse(text, "gateway.yaml", {"KVGATEWAY_STORE_TOKEN": token + end}).store_token == token
    assert arguments.token(token + end) == token
    for wrong in (end, f"{token}{end}Host:x"):
        with pytest.raises(InvalidArgument):
            arguments.token(wrong)
