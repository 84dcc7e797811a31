"""Builds and installs the programs that Debian lacks. They are kept in `DIRECTORY` between runs.

python -m tests.programs.installed      builds what `pytest -m slow` needs
"""

import fcntl
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path

from tests.bench.load import ETCD_VERSION

DIRECTORY = Path("/var/tmp/kvstore-programs")
ASYNQ = "v0.25.1"
DRAMATIQ = "dramatiq==2.0.0"
BULLMQ = ("bullmq@6.9.0", "ioredis@5.11.1")
GO_REDIS = "v9.7.3"
PATRONI = "4.1.5"
KUBERNETES = "1.34.3"
SYSTEM_PYTHON = "/usr/bin/python3"
"""PostgreSQL does not run as root, and another user may be unable to read the Python of the tests."""
DEBIAN_KEYS = "/usr/share/keyrings/debian-archive-keyring.gpg"
NPM_OPTIONS = ["--no-package-lock", "--no-audit", "--no-fund", "--ignore-scripts", "--loglevel=error"]
POM = """<project><modelVersion>4.0.0</modelVersion><groupId>tests</groupId><artifactId>programs</artifactId>
<version>0</version><dependencies>{}</dependencies></project>"""
DEPENDENCY = "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"


def recipes():
    """The program of `recipes.go`. Needs Go."""
    return _built("recipes.go", "go.etcd.io/etcd/client/v3/concurrency", ETCD_VERSION)


def member():
    """The program of `member.go`. Needs Go."""
    return _built("member.go", "go.etcd.io/etcd/client/v3/concurrency", ETCD_VERSION)


def session():
    """The program of `session.go`. Needs Go."""
    return _built("session.go", "go.etcd.io/etcd/client/v3/concurrency", ETCD_VERSION)


def inspector():
    """The program of `redis/inspector.go`. Needs Go."""
    return _built("redis/inspector.go", "github.com/hibiken/asynq", ASYNQ)


def go_failover():
    """The program of `redis/failover.go`. Needs Go."""
    return _built("redis/failover.go", "github.com/redis/go-redis/v9", GO_REDIS)


def _built(path, package, version):
    source = Path(__file__).parent / path
    with _place(f"{source.stem}-{version}") as place:
        if not (place / source.stem).exists():
            (place / "go.mod").write_text(f"module {source.stem}\n")
            _run("go", "get", f"{package}@{version}", cwd=place)
        shutil.copy(source, place)
        _run("go", "build", "-o", source.stem, source.name, cwd=place)
    return place / source.stem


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


def source_of(package):
    """The unpacked source distribution of an installed Python package, which has its tests."""
    version = metadata.version(package)
    with _place(f"{package}-{version}-source") as place:
        if not (place / "complete").exists():
            only_source = ["--no-deps", "--no-binary", package, f"{package}=={version}"]
            _run(sys.executable, "-m", "pip", "download", "--quiet", *only_source, cwd=place)
            _run_once(place, "tar", "--strip-components=1", "-xf", *place.glob("*.tar.gz"))
    return place


def sidekiq():
    """The directory with the gems of Sidekiq 7, unpacked from the packages of Debian 13. Needs Ruby."""
    packages = ["ruby-sidekiq", "ruby-redis-client", "ruby-connection-pool", "ruby-concurrent"]
    with _place("sidekiq-trixie") as place:
        if not (place / "complete").exists():
            targets = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
            mirror = subprocess.check_output(targets, text=True).split()[0]
            (place / "sources.list").write_text(f"deb [signed-by={DEBIAN_KEYS}] {mirror} trixie main\n")
            (place / "lists/partial").mkdir(parents=True, exist_ok=True)
            own = [f"Etc::sourcelist={place}/sources.list", "Etc::sourceparts=-", f"Cache={place}"]
            apt = ["apt-get", "-qq", *(f"-oDir::{each}" for each in (*own, f"State::lists={place}/lists"))]
            _run(*apt, "update")
            _run(*apt, "download", *packages, cwd=place)
            for package in place.glob("*.deb"):
                _run("dpkg", "--extract", package, place)
            (place / "complete").touch()
    return place / "usr/share/rubygems-integration/all/gems"


def npm(*packages):
    """The value of NODE_PATH with which `require` finds packages such as `bull@4.16.5`."""
    with _place(_name_of(packages)) as place:
        _run_once(place, "npm", "install", "--prefix", place, *NPM_OPTIONS, *packages)
    return place / "node_modules"


def maven(*artifacts):
    """The class path of artifacts such as `org.redisson:redisson:3.52.0`, and of what they depend on."""
    dependencies = "".join(DEPENDENCY.format(*each.split(":")) for each in artifacts)
    with _place(_name_of(artifacts)) as place:
        (place / "pom.xml").write_text(POM.format(dependencies))
        _run_once(place, "mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=jars")
    return place / "jars/*"


def go(package):
    """The program that `go install` makes of `path@version`."""
    with _place(_name_of([package])) as place:
        _run_once(place, "go", "install", package, GOBIN=str(place / "bin"))
    [program] = (place / "bin").iterdir()
    return program


def pypi(*requirements):
    """The value of PYTHONPATH with which the Python of the tests finds packages such as `rq==2.6.0`."""
    with _place(f"{_name_of(requirements)}-{sys.implementation.cache_tag}") as place:
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--upgrade"]
        _run_once(place, *pip, "--target", place / "packages", *requirements)
    return place / "packages"


def _name_of(packages):
    return re.sub(r"[^\w.]+", "-", " ".join(packages)).strip("-")


def _run_once(place, *command, **variables):
    """An installation that was interrupted is repeated."""
    if not (place / "complete").exists():
        _run(*command, cwd=place, env=os.environ | variables)
        (place / "complete").touch()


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
    member()
    source_of("django")
