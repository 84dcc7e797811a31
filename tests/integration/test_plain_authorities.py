"""A CA without a key usage or key identifiers is accepted, as by curl and Go."""

import asyncio
import runpy
import ssl

import pytest

from kvstore.base.tls.certificates import client_context
from tests.support.certificates import signed, written
from tests.support.gateway import backend
from tests.support.pods import CHART


@pytest.mark.parametrize("client", ["system", "add_users", "check", "find_zone", "make_credentials"])
async def test_a_plain_authority_is_trusted_for_its_own_names_only(client, tmp_path, monkeypatch):
    authority = signed("firm", is_authority=True)
    files = written(tmp_path, [signed("service", authority)], [authority])
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(files.certificate, files.key)
    if client == "system":
        monkeypatch.setenv("SSL_CERT_FILE", files.ca)
        trust = client_context()
    else:
        trust = runpy.run_path(str(CHART / f"files/{client}.py"))["trusting"](files.ca)
    async with backend(tls=server) as service:
        _, writer = await asyncio.open_connection(
            "127.0.0.1", service.port, ssl=trust, server_hostname="localhost"
        )
        writer.transport.abort()
        with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
            await asyncio.open_connection("127.0.0.1", service.port, ssl=trust, server_hostname="other")
