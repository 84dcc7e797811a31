"""The distribution kvstore-client installs alone, is small and complete, and does no harm beside the server.

KVSTORE_CLIENT_PYTHON names another Python to install it into.
"""

import ast
import os
import runpy
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "deploy/client/pyproject.toml").read_text())
PYTHON = os.environ.get("KVSTORE_CLIENT_PYTHON", sys.executable)
FRAMEWORKS = {"aiohttp", "asgiref", "django", "fastapi", "flask", "flask_login", "limits", "starlette"}
OPTIONAL = {"annotationlib", "opentelemetry", "pydantic", "_typeshed"}
PROGRAM = """
import asyncio, dataclasses, sys
import kvstore
from kvstore import AsyncClient, Client
from kvstore.apps import *
from kvstore.gateway import passport

Cart = dataclasses.make_dataclass("Cart", [("size", int)])
with Client(sys.argv[1]) as kv, kv.lock("carts"), Experiments(kv):
    kv.typed(Cart).put("cart", Cart(2))
    assert Limiter("1/minute").allow("ann")

async def read():
    async with AsyncClient(sys.argv[1]) as kv:
        assert await kv.typed(Cart).get("cart") == Cart(2)

asyncio.run(read())
print(kvstore.__file__)
"""


def shipped_files():
    for source in PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["force-include"]:
        path = (ROOT / "deploy/client" / source).resolve()
        yield from path.rglob("*.py") if path.is_dir() else [path] if path.suffix == ".py" else []


def imported_by(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (node.module, *(f"{node.module}.{each.name}" for each in node.names))


def test_it_has_all_that_its_modules_import():
    shipped = set(shipped_files())
    required = {each.partition(">")[0] for each in PROJECT["project"]["dependencies"]}
    known = {"kvstore", *sys.stdlib_module_names, *required, *FRAMEWORKS, *OPTIONAL}
    missing = set()
    for path in shipped:
        for name in imported_by(path):
            base = ROOT / name.replace(".", "/")
            files = [each for each in (base.with_suffix(".py"), base / "__init__.py") if each.exists()]
            if name.partition(".")[0] not in known or not shipped.issuperset(files):
                missing.add(f"{path.relative_to(ROOT)} imports {name}")
    assert not missing


def test_it_requires_the_versions_that_the_server_requires():
    server = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert set(PROJECT["project"]["dependencies"]) <= set(server["dependencies"])
    assert PROJECT["project"]["requires-python"] == server["requires-python"].partition(",<")[0]


def test_importing_all_of_the_apps_needs_no_aiohttp(monkeypatch):
    path = str(ROOT / "kvstore/apps/__init__.py")
    assert "limit_aiohttp" in runpy.run_path(path)["__all__"]
    monkeypatch.setitem(sys.modules, "aiohttp", None)
    assert "limit_aiohttp" not in runpy.run_path(path)["__all__"]


@pytest.mark.slow
def test_it_works_alone_and_beside_the_server(tmp_path, kv_cluster):
    def run(*command, **variables):
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        done = subprocess.run(
            command, cwd=tmp_path, env=environment | variables, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def pip(*arguments):
        run(PYTHON, "-m", "pip", "--python", python, "--quiet", *arguments)

    def package_in_use(**variables):
        return Path(run(python, "-c", PROGRAM, kv_cluster.endpoints[0], **variables)).parent

    run(PYTHON, "-m", "venv", "--without-pip", "venv")
    python = str(tmp_path / "venv/bin/python")
    [site] = (tmp_path / "venv/lib").glob("python*/site-packages")
    pip("install", "--only-binary", ":all:", f"git+file://{ROOT}#subdirectory=deploy/client")
    size = sum(each.stat().st_size for each in site.rglob("*") if each.is_file())
    print(f"{site.parent.name}: {size / 1e6:.1f} MB")
    assert size < 10_000_000
    assert package_in_use() == site / "kvstore_client/kvstore"
    # PyInstaller and pylint look for the package without running it.
    search = "from importlib.util import find_spec; print(find_spec('kvstore').origin)"
    assert Path(run(python, "-c", search)) == site / "kvstore_client/kvstore/__init__.py"
    assert package_in_use(PYTHONPATH=f"{site}{os.pathsep}{ROOT}") == ROOT / "kvstore"

    pip("install", "--no-deps", "--no-compile", str(ROOT))
    assert package_in_use() == site / "kvstore"
    pip("uninstall", "--yes", "kvstore-client")
    assert package_in_use() == site / "kvstore"

    pip("wheel", "--no-deps", str(ROOT / "deploy/client"))
    pip("install", "--no-compile", *map(str, tmp_path.glob("*.whl")))
    pip("uninstall", "--yes", "kvstore")
    # `pip install --target` makes such a folder, whose .pth files Python does not read.
    (site / "kvstore_client.pth").unlink()
    assert package_in_use() == site / "kvstore_client/kvstore"
