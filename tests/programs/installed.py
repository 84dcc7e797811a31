"""Builds and installs the programs that Debian lacks. They are kept in `DIRECTORY` between runs.

python -m tests.programs.installed      builds what `pytest -m slow` needs
"""

import fcntl
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.bench.load import ETCD_VERSION

DIRECTORY = Path("/var/tmp/kvstore-programs")
PATRONI = "4.1.5"
KUBERNETES = "1.34.3"
SYSTEM_PYTHON = "/usr/bin/python3"
"""PostgreSQL does not run as root, and another user may be unable to read the Python of the tests."""


def recipes():
    """The program of `recipes.go`. Needs Go."""
    source = Path(__file__).with_name("recipes.go")
    with _place(f"recipes-{ETCD_VERSION}") as place:
        if not (place / "recipes").exists():
            (place / "go.mod").write_text("module recipes\n")
            _run("go", "get", f"go.etcd.io/etcd/client/v3/concurrency@{ETCD_VERSION}", cwd=place)
        shutil.copy(source, place)
        _run("go", "build", "-o", "recipes", source.name, cwd=place)
    return place / "recipes"


def patroni():
    """The directory that `SYSTEM_PYTHON` needs on its path to run Patroni."""
    with _place(f"patroni-{PATRONI}") as place:
        if not (place / "bin").exists():
            pip = [sys.executable, "-m", "pip", "--python", SYSTEM_PYTHON]
            _run(*pip, "install", "--quiet", "--target", place, f"patroni[etcd3,psycopg2-binary]=={PATRONI}")
    return place


def kubernetes():
    """The directory that has kube-apiserver and kubectl. Needs micromamba."""
    with _place(f"kubernetes-{KUBERNETES}") as place:
        if not (place / "env/bin/kubectl").exists():
            packages = [f"kubernetes-{part}={KUBERNETES}" for part in ("server", "client")]
            _run("micromamba", "create", "-qy", "-p", place / "env", "-c", "conda-forge", *packages)
    return place / "env/bin"


def redis_py(version):
    """The unpacked source package of redis-py, which has its tests."""
    with _place(f"redis-py-{version}") as place:
        if not (place / "tests").exists():
            only_source = ["--no-deps", "--no-binary", "redis", f"redis=={version}"]
            _run(sys.executable, "-m", "pip", "download", "--quiet", *only_source, cwd=place)
            _run("tar", "--strip-components=1", "-xf", f"redis-{version}.tar.gz", cwd=place)
    return place


@contextmanager
def _place(name):
    """One worker at a time may install."""
    place = DIRECTORY / name
    place.mkdir(parents=True, exist_ok=True)
    with (DIRECTORY / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield place


def _run(*command, **options):
    subprocess.run(command, check=True, **options)


if __name__ == "__main__":
    recipes()
