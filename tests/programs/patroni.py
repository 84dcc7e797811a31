"""Runs Patroni and its PostgreSQL."""

import json
import os
import signal
import urllib.request
from contextlib import suppress
from pathlib import Path

from chaos.targets.local import free_ports
from tests.programs import installed
from tests.programs.running import Program, eventually, output_of
from tests.support.other_user import NOBODY


class Server:
    """One Patroni and its PostgreSQL."""

    def __init__(self, name, place, logs, addresses):
        self.name = name
        self._api, self._postgres = (f"127.0.0.1:{port}" for port in free_ports(2))
        self._data, self._config = place / name, place / f"{name}.yaml"
        self._binaries = max(Path("/usr/lib/postgresql").glob("*/bin"))
        self._variables = {"PYTHONPATH": str(installed.patroni()), "HOME": str(place)}
        config = {
            "scope": "db",
            "name": name,
            "etcd3": {"hosts": addresses},
            "restapi": {"listen": self._api, "connect_address": self._api},
            # 20 s is the shortest lease that Patroni accepts.
            "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": self._postgres,
                "connect_address": self._postgres,
                "data_dir": str(self._data),
                "bin_dir": str(self._binaries),
                "pgpass": str(place / f"{name}.pgpass"),
                "authentication": {"superuser": {"username": "admin"}, "replication": {"username": "copier"}},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "parameters": {"unix_socket_directories": str(place)},
                "basebackup": {"checkpoint": "fast"},
            },
            "watchdog": {"mode": "off"},
        }
        self._config.write_text(json.dumps(config))
        user = {"user": NOBODY, "group": NOBODY, "extra_groups": []} if os.geteuid() == 0 else {}
        command = [installed.SYSTEM_PYTHON, "-m", "patroni", self._config]
        environment = self._variables | {"PATH": os.defpath}
        self._patroni = Program(command, logs / f"{name}.log", env=environment, cwd=place, **user)

    def crash(self):
        """Patroni gets no chance to give up its lease."""
        self._patroni.kill()
        with suppress(FileNotFoundError, ProcessLookupError):
            os.kill(int((self._data / "postmaster.pid").read_text().split()[0]), signal.SIGQUIT)
        eventually(lambda: not (self._data / "postmaster.pid").exists())

    def patronictl(self, *arguments):
        program = [installed.SYSTEM_PYTHON, "-c", "from patroni.ctl import ctl; ctl()"]
        return output_of(*program, "-c", self._config, *arguments, **self._variables)

    def states(self):
        members = json.loads(self.patronictl("list", "-f", "json"))
        return {each["Member"]: (each["Role"], each["State"]) for each in members}

    def new_leaders(self):
        return [each["New Leader"] for each in json.loads(self.patronictl("history", "-f", "json"))]

    def wait_until_primary(self):
        eventually(lambda: urllib.request.urlopen(f"http://{self._api}/primary", timeout=10).close() is None)
        eventually(lambda: self.sql("select pg_is_in_recovery()") == ["f"])

    def sql(self, statement):
        url = f"postgresql://admin@{self._postgres}/postgres"
        return output_of(self._binaries / "psql", "-XAtq", url, "-c", statement).split()
