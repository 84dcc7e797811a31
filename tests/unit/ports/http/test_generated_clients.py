"""Clients that third-party tools generate from the OpenAPI document can write values and read them back."""

import asyncio
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.api_node import ApiNode
from tests.support.http_socket import serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

PYTHON_CALLS = """
import io, sys
from made import Client
from made.api.default import batch, get, incr, put, txn
from made.models import Txn
from made.types import File

client = Client(base_url=sys.argv[1])
key, value = "a/\\u00e4 b", b'"hello"\\r\\n\\xff'
written = put.sync(key, client=client, body=File(payload=io.BytesIO(value)), ttl="1h", prev=True)
assert (written.created, written.version) == (True, 1), written
assert get.sync(key, client=client).payload.read() == value
body = {"if": [{"key": key, "revision": {"eq": written.revision}}],
        "then": [{"op": "incr", "key": "n", "by": 5}, {"op": "put", "key": "b", "value": "1", "ttl": "30s"}]}
done = txn.sync(client=client, body=Txn.from_dict(body))
assert done.succeeded and [each.status for each in done.results] == [200, 201], done
assert done.results[0].value == 5
assert get.sync("absent", client=client).code == "key-not-found"
"""

SCRIPT_CALLS = """
const assert = require("node:assert");
const { client } = require("./js/client.gen");
const { get, put, txn } = require("./js/sdk.gen");

(async () => {
  client.setConfig({ baseUrl: process.argv[2] });
  const path = { key: "a/\\u00e4 b" }, value = Buffer.from([34, 104, 105, 34, 13, 10, 255]);
  const written = await put({ path, body: new Blob([value]), query: { ttl: "1h", prev: true } });
  assert.deepStrictEqual([written.data?.created, written.data?.version], [true, 1], written.error);
  const read = await get({ path });
  assert.deepStrictEqual(Buffer.from(await read.data.arrayBuffer()), value);
  const body = { if: [{ key: path.key, revision: { eq: written.data.revision } }],
                 then: [{ op: "incr", key: "n", by: 5 }, { op: "put", key: "b", value: "1", ttl: "30s" }] };
  const done = await txn({ body });
  assert.deepStrictEqual([done.data?.succeeded, done.data?.results[0].value], [true, 5], done.error);
  assert.strictEqual((await get({ path: { key: "absent" } })).error.code, "key-not-found");
})();
"""


async def run(*command: str | Path, where: Path) -> tuple[int, str]:
    process = await asyncio.create_subprocess_exec(
        *map(str, command), cwd=where, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    output, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, output.decode(errors="replace")


async def install(*command: str | Path, where: Path) -> None:
    code, output = await run(*command, where=where)
    if code:
        pytest.skip(f"cannot install the generator: {output.strip().splitlines()[-1:]}")


async def made(*command: str | Path, where: Path) -> None:
    code, output = await run(*command, where=where)
    assert code == 0, output


def describe(node: ApiNode, where: Path) -> None:
    (where / "openapi.json").write_bytes(node.ask("GET", "/v1/openapi.json").body)


async def test_a_client_made_by_openapi_python_client_puts_gets_and_transacts(tmp_path: Path) -> None:
    node = ApiNode()
    describe(node, tmp_path)
    await made(sys.executable, "-m", "venv", "--without-pip", "env", where=tmp_path)
    tools = tmp_path / "env" / ("Scripts" if sys.platform == "win32" else "bin")
    pip = (sys.executable, "-m", "pip", "--python", "env")
    await install(*pip, "install", "-q", "--no-compile", "openapi-python-client", where=tmp_path)
    generate = ("generate", "--path", "openapi.json", "--output-path", "made", "--meta", "none")
    await made(tools / "openapi-python-client", *generate, where=tmp_path)
    async with serving(node.api.handle, node.api.body_limit) as running:
        address = f"http://127.0.0.1:{running.port}"
        await made(tools / "python", "-c", PYTHON_CALLS, address, where=tmp_path)


async def test_a_client_made_by_openapi_ts_puts_gets_and_transacts(tmp_path: Path) -> None:
    npm, script = shutil.which("npm"), shutil.which("node")
    if npm is None or script is None:
        pytest.skip("needs Node.js with npm")
    node = ApiNode()
    describe(node, tmp_path)
    (tmp_path / "package.json").write_text("{}")
    packages = ("@hey-api/openapi-ts", "typescript@5")
    await install(npm, "install", "--no-audit", "--no-fund", *packages, where=tmp_path)
    binaries = tmp_path / "node_modules" / ".bin"
    await made(binaries / "openapi-ts", "-i", "openapi.json", "-o", "made", where=tmp_path)
    options = ("--outDir", "js", "--module", "commonjs", "--target", "es2022", "--skipLibCheck")
    await made(binaries / "tsc", *options, "made/sdk.gen.ts", where=tmp_path)
    (tmp_path / "calls.js").write_text(SCRIPT_CALLS)
    async with serving(node.api.handle, node.api.body_limit) as running:
        await made(script, "calls.js", f"http://127.0.0.1:{running.port}", where=tmp_path)
