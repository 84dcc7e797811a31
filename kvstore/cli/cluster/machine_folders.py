"""The files of `kvctl init --hosts`: a folder for each machine of a secure cluster, and its secrets."""

import json
import shlex
from importlib.resources import files
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.base.config import Config, split_address
from kvstore.cli.security import authority

ADMIN_TOKEN: Final = "admin.token"
CA: Final = "certs/ca.crt"
SECRET, PUBLIC, PROGRAM = 0o600, 0o644, 0o755

_BACKUP_ENV: Final = """\
KVCTL_ENDPOINTS={endpoints}
KVCTL_CA=/etc/kvstore/archiver/ca.crt
KVCTL_TOKEN_FILE=/etc/kvstore/archiver/token
"""
_PROMETHEUS_JOB: Final = """\
# Copy this folder to /etc/prometheus/kvstore, and let Prometheus' user own it. Add this job to
# `scrape_configs` in prometheus.yml. The alerts and the dashboard use this job's name.
scrape_configs:
  - job_name: kvstore
    scheme: https
    tls_config: {{ca_file: /etc/prometheus/kvstore/ca.crt}}
    authorization: {{credentials_file: /etc/prometheus/kvstore/token}}
    static_configs:
      - targets: {targets}
"""
_ADD_USER: Final = """\
#!/bin/sh
# Creates a user and a role of the same name, and prints a new token: add-user NAME GRANT...
set -eu
[ $# -ge 2 ] || {{ echo "usage: $0 NAME GRANT..., as in: shop 'read shop/' 'write shop/'" >&2; exit 2; }}
# A cluster that has only just started gets a minute. Exit code 6 means that no node answers.
end=$(($(date +%s) + 60))
list() {{
  until kvctl --context {context} "$1" ls -o jsonl; do
    code=$?
    [ $code = 6 ] && [ "$(date +%s)" -lt $end ] || exit $code
    sleep 2
  done
}}
for kind in user role; do
  rows=$(list $kind)
  case $(printf %s "$rows" | tr -d ' ') in *"\\"$kind\\":\\"$1\\""*)
    echo "add-user: the $kind $1 exists already, and was not changed. Use kvctl role set for other grants," \\
      "kvctl user set for other roles, or kvctl user token for a new token" >&2
    exit 2
  esac
done
kvctl --context {context} --timeout 60s role set -- "$@" >&2
exec kvctl --context {context} user add --role="$1" -- "$1"
"""


class File(NamedTuple):
    content: bytes
    mode: int = PUBLIC


def contents(config: Config, cluster_yaml: str, admin_token: str) -> dict[str, File]:
    """The files by their relative paths. Raises ValueError if a name cannot go into a certificate."""
    ca = authority.make_ca(config.cluster, authority.CA_DAYS)
    install = File(_shipped("install"), PROGRAM)
    # The shell keeps the mode of a file into which it writes a token.
    no_token = File(b"", SECRET)
    targets = json.dumps([node.client for node in config.nodes])
    found = {
        ".gitignore": File(b"*\n"),
        ADMIN_TOKEN: File(f"{admin_token}\n".encode(), SECRET),
        CA: File(ca.certificate),
        "certs/ca.key": File(ca.key, SECRET),
        "add-user": File(_ADD_USER.format(context=shlex.quote(config.cluster)).encode(), PROGRAM),
        "backup/install": install,
        "backup/kvstore-archive.service": File(_shipped("kvstore-archive.service")),
        "backup/backup.env": File(_BACKUP_ENV.format(endpoints=",".join(endpoints(config))).encode()),
        "backup/archiver/ca.crt": File(ca.certificate),
        "backup/archiver/token": no_token,
        "prometheus/job.yaml": File(_PROMETHEUS_JOB.format(targets=targets).encode()),
        "prometheus/ca.crt": File(ca.certificate),
        "prometheus/token": no_token,
    }
    for node in config.nodes:
        own = authority.issue(*ca, node.id, None, [split_address(node.client)[0]])
        unit = _shipped("kvstore.service").replace(b"NODE=%l", f"NODE={node.id}".encode())
        found |= {
            f"{node.id}/install": install,
            f"{node.id}/kvstore.service": File(unit),
            f"{node.id}/cluster.yaml": File(cluster_yaml.encode()),
            f"{node.id}/certs/ca.crt": File(ca.certificate),
            f"{node.id}/certs/{node.id}.crt": File(own.certificate),
            f"{node.id}/certs/{node.id}.key": File(own.key, SECRET),
        }
    return found


def endpoints(config: Config) -> list[str]:
    return [f"https://{node.client}" for node in config.nodes]


def context(config: Config, directory: Path) -> str:
    """The cluster's section of contexts.toml."""
    place = directory.absolute()
    values = {"endpoints": endpoints(config), "ca": str(place / CA), "token_file": str(place / ADMIN_TOKEN)}
    # JSON's strings and lists are valid TOML.
    lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in values.items()]
    return "\n".join(["", f"[{json.dumps(config.cluster)}]", *lines, ""])


def next_steps(config: Config, directory: Path) -> str:
    def at(name: str) -> str:
        return shlex.quote(str(directory / name))

    machines = "\n".join(
        f"     on {split_address(node.client)[0]}:  sudo sh {node.id}/install SOURCE" for node in config.nodes
    )
    first = config.nodes[0].id
    return f"""\
Wrote {directory}, and the kvctl context {config.cluster}.
Keep {at("certs/ca.key")} and {at(ADMIN_TOKEN)} secret.

1. Copy each node's folder, and no other, to its machine. SOURCE is a clone or a wheel of kvstore there.
{machines}
   Or without systemd:  kvstored --config {first}/cluster.yaml --node {first} --data DIR
2. Give each program a user. This prints its token; it also needs {at(CA)}.
     {at("add-user")} shop 'read shop/' 'write shop/'
3. For a continuous backup, create its user. Then copy {at("backup")} to another machine.
     {at("add-user")} archiver backup > {at("backup/archiver/token")}
     there:  sudo sh backup/install SOURCE
4. For Prometheus, create its user, and see {at("prometheus/job.yaml")}.
     {at("add-user")} prometheus metrics > {at("prometheus/token")}
5. Check the cluster:  kvctl --context {config.cluster} doctor
"""


def _shipped(name: str) -> bytes:
    return (files("kvstore.cli.cluster") / "folder_files" / name).read_bytes()
