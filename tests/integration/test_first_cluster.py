"""docs/operations/deploy.md leads to three secure machines and a backup, in eight commands.

Each machine has its own network, /etc, /opt and /var/lib. A stand-in for systemctl runs the installed unit.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from chaos.targets.network import Network, can_make_networks
from tests.support.pages import ROOT, blocks_of

pytestmark = pytest.mark.slow

OWN = "10.0.0.9"
WAIT_S = 120
MACHINE = """
mkdir etc work
mount -t overlay overlay -o lowerdir=/etc,upperdir=etc,workdir=work /etc
mount -t tmpfs lib /var/lib
mkdir opt && for each in /opt/*; do
  if [ -d "$each" ] && [ "$each" != /opt/kvstore ]; then mkdir ".$each" && mount --rbind "$each" ".$each"; fi
done
ln -s "$0" opt/kvstore && mount --rbind opt /opt
echo up && exec cat
"""
SYSTEMCTL = r"""#!/bin/sh -eu
unit=/etc/systemd/system/$3
value() { sed -n "s/^$1=-\?//p" "$unit"; }
export $(value Environment) $(value EnvironmentFile | xargs -r cat)
install -d -o "$(value User)" "/var/lib/$(value StateDirectory)"
# The capability lets it read this checkout and its Python, wherever they are.
as="--reuid $(value User) --regid $(value User) --clear-groups"
as="$as --inh-caps +dac_read_search --ambient-caps +dac_read_search"
eval "setpriv $as $(value ExecStart) >$3.log 2>&1 </dev/null &"
"""
RUNUSER = '#!/bin/sh\n[ -z "${CHECKS_PYTHON-}" ] || PATH=/usr/sbin:/sbin exec runuser "$@"\n'
"""Accepts this checkout's Python, which may be in a home directory."""


class Site:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack, self._holders = directory, stack, {}
        hosts = [*(f"10.0.0.{number}" for number in range(1, 6)), OWN]
        self._network = stack.enter_context(closing(Network(hosts, "chaos.targets.bridge")))
        (programs := directory / "bin").mkdir()
        stand_ins = {"systemctl": SYSTEMCTL, "sudo": '#!/bin/sh\nexec "$@"\n', "runuser": RUNUSER}
        for name, text in stand_ins.items():
            (programs / name).write_text(text)
            (programs / name).chmod(0o755)
        self._path = f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"

    def home(self, host: str) -> Path:
        (self.directory / host / "kvstore").mkdir(parents=True, exist_ok=True)
        return self.directory / host

    def run(self, host: str, command: str, exit_code: int = 0) -> str:
        if host not in self._holders:
            self._boot(host)
        names = f"/proc/{self._holders[host].pid}/ns"
        within = [f"--net={names}/net", f"--mount={names}/mnt", f"--pid={names}/pid_for_children"]
        done = subprocess.run(
            ["nsenter", *within, "sh", "-ec", f"cd\n{command}"],
            env={"PATH": self._path, "HOME": str(self.home(host)), "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )
        assert done.returncode == exit_code, (command, done.stdout, done.stderr)
        return done.stdout if exit_code == 0 else done.stderr

    def _boot(self, host: str) -> None:
        """All processes of the machine end with its holder."""
        within = ["nsenter", f"--net={self._network.namespaces[host]}", "unshare", "-mp", "--kill-child"]
        holder = subprocess.Popen(
            [*within, "--mount-proc", "sh", "-ec", MACHINE, sys.prefix],
            cwd=self.home(host),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._holders[host] = self._stack.enter_context(holder)
        self._stack.callback(holder.kill)
        assert holder.stdout.readline() == b"up\n"

    def wait_for(self, *checks: str) -> None:
        """Until doctor finds these checks in order."""
        end = time.monotonic() + WAIT_S
        while True:
            found = json.loads(self.run(OWN, "kvctl --context orders doctor -o json || true"))["checks"]
            if {*checks} <= {each["check"] for each in found if each["state"] == "ok"}:
                return
            assert time.monotonic() < end, found


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    if missing := can_make_networks("hosts"):
        pytest.skip(missing)
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def test_eight_commands_make_a_secure_cluster_that_can_grow(site: Site) -> None:
    recipe = (ROOT / "docs/operations/deploy.md").read_text().partition("\n### ")[0]
    blocks = [each for each in blocks_of(recipe) if each.is_exempt]
    *shell, program = blocks
    _install, *commands = (line for block in shell for line in block.text.splitlines())
    assert len(commands) == 7
    for command in commands:
        if host := command.partition("# on ")[2]:
            folder = command.split()[2].partition("/")[0]
            shutil.copytree(site.home(OWN) / "orders" / folder, site.home(host) / folder)
        site.run(host or OWN, command + " --redis --etcd" * command.startswith("kvctl init"))
    (site.home(OWN) / "shop.py").write_text(program.text)
    site.run(OWN, "python shop.py")
    site.wait_for("nodes", "authentication", "backup", "ports")
    assert site.run("10.0.0.1", "stat -c '%U %G %a' /etc/kvstore/certs/n1.key") == "root kvstore 640\n"

    kvctl = "kvctl --endpoints https://10.0.0.2:7401 --ca orders/certs/ca.crt"
    site.run(OWN, f"{kvctl} get shop/open", 5)
    site.run(OWN, f"KVCTL_TOKEN_FILE=orders/shop.token {kvctl} put other 1", 5)
    site.run(OWN, f"KVCTL_TOKEN_FILE=orders/backup/archiver/token {kvctl} put shop/open no", 5)
    assert site.run(OWN, f"KVCTL_TOKEN_FILE=orders/shop.token {kvctl} get shop/open") == "yes"

    shutil.copytree(site.home(OWN) / "orders/n2", site.home("10.0.0.1") / "n2")
    assert "Nothing was changed" in site.run("10.0.0.1", "sh n2/install", 2)
    changed = "echo >> n1/cluster.yaml; sh n1/install"
    assert "remove /etc/kvstore/cluster.yaml" in site.run("10.0.0.1", changed, 2)

    site.run(OWN, "kvctl cert node n4 --host 10.0.0.5 --dir orders/certs")
    others = shutil.ignore_patterns("ca.key")
    shutil.copytree(site.home(OWN) / "orders/certs", site.home("10.0.0.5") / "certs", ignore=others)
    join = site.run(OWN, "kvctl --context orders node add n4").strip()
    assert " --resp 6379 --etcd 2379 --tls certs --token " in join
    page = (ROOT / "docs/operations/resize.md").read_text()
    (block,) = (each for each in blocks_of(page) if "run by" in each.notes)
    script = block.text.partition("\n")[2]  # The machine has /opt/kvstore already.
    shutil.copytree(ROOT / "deploy", site.home("10.0.0.5") / "kvstore/deploy")
    site.run("10.0.0.5", script.replace("kv_join.…", f"{join.split()[-1]} --resp 6379 --etcd 2379"))
    site.wait_for("nodes", "ports", "settings")
    row = json.loads(site.run(OWN, "kvctl --context orders node ls -o json"))["nodes"][3]
    assert (row["resp"], row["etcd"]) == ("10.0.0.5:6379", "10.0.0.5:2379")


def test_install_takes_only_its_machines_folder_and_add_user_waits_and_replaces_nothing(site: Site) -> None:
    site.run(OWN, "kvctl init --name orders --hosts 10.0.0.1")
    for host in ("10.0.0.1", "10.0.0.2"):
        shutil.copytree(site.home(OWN) / "orders/n1", site.home(host) / "n1")
    assert "n1 is for 10.0.0.1" in site.run("10.0.0.2", "sh n1/install", 2)
    site.run("10.0.0.2", "test ! -e /etc/kvstore/cluster.yaml")
    site.run("10.0.0.2", """sed -i 's/7501"}/7501", bind: 10.0.0.2}/' n1/cluster.yaml; sh n1/install""")

    site.run(OWN, "(orders/add-user shop 'read shop/' && touch added; touch ended) >token 2>log &")
    site.run(OWN, "until [ -s log ]; do sleep 0.1; done")
    site.run("10.0.0.1", "sh n1/install")
    site.run(OWN, "until [ -e ended ]; do sleep 0.1; done; cat log; test -e added")

    site.run(OWN, "kvctl --context orders role set spare limit")
    assert "the user shop exists" in site.run(OWN, "orders/add-user shop admin", 2)
    assert "the role spare exists" in site.run(OWN, "orders/add-user spare admin", 2)
    roles = json.loads(site.run(OWN, "kvctl --context orders role ls -o json"))["roles"]
    assert [each["role"] for each in roles if "admin" in each["grants"]] == ["admin"]


def test_install_refuses_a_python_that_the_unit_cannot_run(site: Site) -> None:
    home = site.home("10.0.0.1")
    site.run("10.0.0.1", "kvctl init --name orders --hosts 10.0.0.1,10.0.0.2,10.0.0.3")
    private = f"mkdir -m 700 own; ln -s {Path(sys.executable).resolve()} own/python3.14; rm /opt/kvstore"
    install = f"CHECKS_PYTHON=1 PYTHON={home}/own/python3.14 sh orders/n1/install kvstore"
    assert "Then repeat with PYTHON" in site.run("10.0.0.1", f"{private}; {install}", 2)
    links = f"ln -s {home}/own/python3.14 python; ln -s python kvstored"
    kept = f"(mkdir -p /opt/kvstore/bin; cd /opt/kvstore/bin; {links})"
    assert "remove /opt/kvstore" in site.run("10.0.0.1", f"{kept}; {install}", 2)
    site.run("10.0.0.1", "test ! -e /etc/systemd/system/kvstore.service")
