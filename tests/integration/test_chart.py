"""The Helm chart in `deploy/chart`: the values it refuses, the documents it renders, and their pods.

The pods of the Helm chart create a cluster in whatever order they start, join it, and replace a lost
volume.
"""

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import yaml

from chaos.targets.network import can_make_networks
from kvstore import __version__
from kvstore.base.config import parse_config, split_address
from kvstore.base.config.cores import own_addresses
from kvstore.cli.backup.archive_commands import follow
from kvstore.gateway.config.reading import parse
from tests.support.certificates import Certificates
from tests.support.kvctl import run_kvctl
from tests.support.live_cluster import LiveCluster
from tests.support.pods import CHART, KUBELET, NAMESPACE, WAIT_S, Pods, helm, rendered

pytestmark = pytest.mark.skipif(
    shutil.which("helm") is None, reason="needs helm (go install helm.sh/helm/v4/cmd/helm@latest)"
)

CLIENTS = f"kvstore.{NAMESPACE}.svc:7401"
PODS = [f"kvstore-{number}.kvstore-nodes.{NAMESPACE}.svc:7401" for number in range(3)]
GATEWAY = {
    "auth": "token",
    "backends": {"hello": {"urls": [f"http://{KUBELET}:9000"]}},
    "routes": [{"match": "GET /*", "backend": "hello"}],
}


@pytest.mark.slow
def test_helm_finds_no_fault() -> None:
    more = {"enabled": True, "config": GATEWAY}
    for values in ([], [f"--set-json=gateway={json.dumps(more)}", "--set=store.antiAffinity=preferred"]):
        done = helm("lint", "--strict", str(CHART), *values)
        assert done.returncode == 0, done.stdout + done.stderr


def test_its_files_are_what_the_programs_read() -> None:
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == __version__
    made = rendered(
        gateway__enabled=True,
        gateway__config=GATEWAY,
        store__insecure=True,
        store__tls={"secret": "t", "allowPlain": True},
    )
    text = made["ConfigMap", "kvstore-nodes"]["data"]["cluster.yaml"]
    container = made["StatefulSet", "kvstore"]["spec"]["template"]["spec"]["containers"][0]
    environment = {each["name"]: each["value"] for each in container["env"] if "value" in each}
    found = parse_config(text, environment=environment)
    assert (found.warnings(), found.has_auto_shards) == ([], True)
    assert found.nodes[1].peer == f"kvstore-1.kvstore-nodes.{NAMESPACE}.svc:7501"
    assert found.timeouts.drain_s == 5
    assert found.tls.peer is not None
    gateway = parse(made["ConfigMap", "kvstore-gateway"]["data"]["gateway.yaml"], "gateway.yaml", {})
    assert (gateway.store, gateway.warnings()) == ((CLIENTS,), [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("maps", "shards"),
    [({"kvstore-nodes": "shards: 8"}, "8"),
     ({"kvstore-nodes": "shards: auto"}, "auto"), ({}, "auto")],
    ids=["a number", "auto", "no store yet"],
)  # fmt: skip
def test_an_upgrade_keeps_the_shards_of_its_release(
    tmp_path: Path, maps: dict[str, str], shards: str
) -> None:
    kind = {"name": "configmaps", "kind": "ConfigMap", "namespaced": True, "verbs": ["get"]}
    answers: dict[str, object] = {
        "/version": {"major": "1", "minor": "30", "gitVersion": "v1.30.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": []},
        "/api/v1": {"groupVersion": "v1", "resources": [kind]},
    }
    for name, text in maps.items():
        found = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"cluster.yaml": text}}
        answers[f"/api/v1/namespaces/default/configmaps/{name}"] = found

    class Kubernetes(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            answer = answers.get(self.path.partition("?")[0])
            self.send_response(200 if answer else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode() if answer else b"")

    # Without the other templates, whose kinds this server does not know.
    chart = shutil.copytree(
        CHART,
        tmp_path / "chart",
        ignore=shutil.ignore_patterns(
            "store.yaml", "*network*", "checks.yaml", "test.yaml", "credentials.yaml"
        ),
    )
    (tmp_path / "kubeconfig").touch(0o600)
    with HTTPServer(("127.0.0.1", 0), Kubernetes) as server, ExitStack() as stack:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        done = helm(
            *("template", "kvstore", str(chart), "--is-upgrade", "--dry-run=server", "--namespace=default"),
            *("--disable-openapi-validation", f"--kubeconfig={tmp_path / 'kubeconfig'}"),
            f"--kube-apiserver=http://127.0.0.1:{server.server_port}",
        )
    assert f"    shards: {shards}\n" in done.stdout, done.stderr


def pod_of(kind: str, name: str, **values: object) -> dict:
    made = rendered(gateway__enabled=True, gateway__config=GATEWAY, **values)
    return made[kind, name]["spec"]["template"]["spec"]


@pytest.mark.slow
@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize(("name", "field", "port"), [("etcd", "etcd", 2379), ("redis", "resp", 6379)])
def test_a_port_is_open_everywhere_or_nowhere(
    tmp_path: Path, name: str, field: str, port: int, is_open: bool
) -> None:
    made = rendered(**{f"store__{name}": is_open})
    for kind in ("StatefulSet", "Service", "NetworkPolicy"):
        assert (name in json.dumps(made[kind, "kvstore"]["spec"])) == is_open
    files = made["ConfigMap", "kvstore-nodes"]["data"]
    address = f"kvstore-1.kvstore-nodes.{NAMESPACE}.svc:{port}"
    assert getattr(parse_config(files["cluster.yaml"]).nodes[1], field) == (address if is_open else None)
    (tmp_path / "kvstore").mkdir()
    (tmp_path / "kvstore" / "cluster.yaml").write_text(files["cluster.yaml"])
    script = files["start"].replace("exec kvstored", "exec echo").replace("/etc/", "./")
    command = ["sh", "-c", script.replace("/data/", "./data/"), "start", "kvstore-3", "nodes", "all", "::1"]
    words = subprocess.check_output(command, cwd=tmp_path, env={"EMPTY_VOLUME": "join"}, text=True)
    assert (f"--{field} kvstore-3.nodes:{port}" in words) == is_open


@pytest.mark.parametrize(
    ("pod", "variables", "saved", "options"),
    [
        ("kvstore-0", {"MACHINE": "m", "CORES": "4"}, "", {"--host": "m", "--cores": "4"}),
        ("kvstore-3", {"MACHINE": "m", "CORES": "4"}, "", {"--host": "m", "--cores": "4"}),
        ("kvstore-3", {"MACHINE": "m", "CORES": "1"}, "cores: 4", {"--host": "m", "--cores": "1"}),
        ("kvstore-3", {}, "", {"--host": "kvstore-3"}),
    ],
    ids=["a founder", "a later pod", "back to one core", "no variables"],
)
def test_a_node_is_told_its_machine_and_its_cores(
    tmp_path: Path, pod: str, variables: dict[str, str], saved: str, options: dict[str, str]
) -> None:
    (tmp_path / "kvstore").mkdir()
    (tmp_path / "kvstore" / "cluster.yaml").write_text("- id: kvstore-0\n")
    (tmp_path / "data" / pod / "wal").mkdir(parents=True)
    (tmp_path / "data" / pod / "cluster.yaml").write_text(saved)
    script = (CHART / "files" / "start").read_text().replace("exec kvstored", "exec echo")
    script = script.replace("/etc/", "./").replace("/data/", "./data/")
    command = ["sh", "-c", script, "start", pod, "nodes", "all", "::1"]
    words = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True).split()
    assert {flag: words[words.index(flag) + 1] for flag in ("--host", "--cores") if flag in words} == options


@pytest.mark.slow
@pytest.mark.parametrize(("cores", "variable"), [(None, "1"), (16, "16")])
def test_the_ports_of_all_cores_are_open_with_any_number(cores: int | None, variable: str) -> None:
    made = rendered(store__cores=cores)
    [container] = made["StatefulSet", "kvstore"]["spec"]["template"]["spec"]["containers"]
    assert {"name": "CORES", "value": variable} in container["env"]
    row = parse_config(made["ConfigMap", "kvstore-nodes"]["data"]["cluster.yaml"]).nodes[0]
    ports = [[split_address(each)[1] for each in own_addresses(row, core)] for core in range(1, 17)]
    for_all, for_nodes = made["NetworkPolicy", "kvstore"]["spec"]["ingress"]
    assert [each["port"] for each in for_all["ports"]] == ["client", *(client for client, _ in ports)]
    assert [each["port"] for each in for_nodes["ports"]] == ["peer", *(peer for _, peer in ports[1:])]
    assert for_nodes["from"]


@pytest.mark.parametrize("requests", [{}, {"cpu": 4, "memory": "4Gi"}])
def test_more_cores_with_the_resources_of_one_get_a_warning(requests: dict[str, object]) -> None:
    store = json.dumps({"cores": 4, "resources": {"requests": requests}})
    done = helm("install", "kvstore", str(CHART), "--dry-run=client", f"--set-json=store={store}")
    assert (done.returncode, "sized for one core" in done.stdout) == (0, not requests), done.stderr


@pytest.mark.parametrize("options", [(), ("--is-upgrade",)])
def test_a_restore_into_a_store_that_exists_gets_a_warning(tmp_path: Path, options: tuple[str, ...]) -> None:
    # `helm template` prints no notes, so a template includes them.
    chart = shutil.copytree(CHART, tmp_path / "chart")
    notes = 'notes: {{ include (print .Template.BasePath "/NOTES.txt") . | quote }}'
    (chart / "templates" / "notes.yaml").write_text(notes)
    done = helm(
        "template", "kvstore", str(chart), "--set=restore.from=archive,archive.enabled=true", *options
    )
    assert (done.returncode, "restores NOTHING" in done.stdout) == (0, bool(options)), done.stderr


def test_affinity_of_the_values_adds_to_the_anti_affinity() -> None:
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    nodes = {required: {"nodeSelectorTerms": [{"matchExpressions": [{"key": "ssd", "operator": "Exists"}]}]}}
    affinity = {"nodeAffinity": nodes, "podAntiAffinity": {required: [{"topologyKey": "zone"}]}}
    made = pod_of("StatefulSet", "kvstore", store__pod={"affinity": affinity})["affinity"]
    assert [each["topologyKey"] for each in made["podAntiAffinity"][required]] == [
        "kubernetes.io/hostname",
        "zone",
    ]
    assert made["nodeAffinity"] == nodes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "kind", "name"),
    [("store", "StatefulSet", "kvstore"), ("gateway", "Deployment", "kvstore-gateway")],
)
def test_settings_of_a_pod_replace_only_what_they_name(part: str, kind: str, name: str) -> None:
    pod = {
        "securityContext": {"runAsUser": 1000680000, "runAsNonRoot": False, "runAsGroup": None},
        "imagePullSecrets": [{"name": "b"}],
        "terminationGracePeriodSeconds": 90,
    }
    made = pod_of(kind, name, image__pullSecrets=[{"name": "a"}], **{f"{part}__pod": pod})
    assert made["securityContext"] == {
        "runAsUser": 1000680000,
        "runAsNonRoot": False,
        "fsGroup": 10001,
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    assert made["imagePullSecrets"] == [{"name": "a"}, {"name": "b"}]
    assert made["terminationGracePeriodSeconds"] == 90


def test_settings_of_the_gateway_that_the_chart_overrides_are_named() -> None:
    more = json.dumps({"enabled": True, "config": GATEWAY | {"listen": "0.0.0.0:9090"}})
    done = helm("install", "kvstore", str(CHART), "--dry-run=client", f"--set-json=gateway={more}")
    assert done.stdout.count("WARNING") == 1, done.stderr
    assert "gateway.config.listen has no effect" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("store.replicas=2", "expected at least the 3 founders, found 2"),
        ("store.replication=5", "expected at most the 3 founders, found 5"),
        ("gateway.enabled=true", "gateway.config: expected routes or pages"),
        ("store.shards=many", "shards"),
        ("mirror.enabled=true", "mirror.source: expected addresses"),
        (r"store.podLabels.app\.kubernetes\.io/name=x", "podLabels: expected another label"),
        ("mirror.enabled=true,mirror.source={a:7401},mirror.sourceCaSecret=ca", "expected https://"),
        ("restore.from=archive", "restore.from: needs archive.enabled"),
        ("restore.from=backup,backup.enabled=true,restore.at=2026-03-01T14:05:00Z", "restore.at: needs"),
        ("restore.at=10m ago", "restore"),
        ("store.stopped={3}", "store.stopped: expected numbers of pods, below 3"),
        ("store.cores=17", "cores"),
        ("store.tls.secret=t,store.tls.allowPlain=true", "allowPlain: needs store.insecure=true"),
        ("store.tls.secret=t,store.tls.hosts={a}", "only for generated certificates"),
        ("store.tls.hosts={a b}", "hosts"),
        ("store.replica=3", "replica"),
        ("store.antiAffinity=no", "antiAffinity"),
    ],
)
def test_what_cannot_work_is_refused(value: str, message: str) -> None:
    done = helm("template", "kvstore", str(CHART), "--set", value)
    assert done.returncode != 0
    assert message in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statuses", "flag"),
    [([200], "--join"), ([503], "--join"), ([None, 200], "--join"), ([], "--config")],
    ids=["ready", "just unready", "one hangs up", "all hang up"],
)
def test_a_founder_without_data_joins_if_any_node_answers(
    tmp_path: Path, statuses: list[int | None], flag: str
) -> None:
    """Regression: after one failed probe the pod started as a founder again, and was refused for ever."""
    answers = iter(statuses)

    class Service(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if status := next(answers, None):
                self.send_response(status)
                self.end_headers()

    (tmp_path / "kvstore").mkdir()
    (tmp_path / "kvstore" / "cluster.yaml").write_text("- id: kvstore-0\n- id: kvstore-1\n")
    (tmp_path / "kvstore" / "pods").write_text("2")
    with HTTPServer(("127.0.0.1", 0), Service) as service, ExitStack() as stack:
        threading.Thread(target=service.serve_forever, args=(0.01,)).start()
        stack.callback(service.shutdown)
        for name in ("start", "find_cluster.py"):
            script = (CHART / "files" / name).read_text().replace("exec kvstored", "exec echo")
            script = script.replace("/etc/", "./").replace("/data/", "./data/")
            (tmp_path / "kvstore" / name).write_text(script.replace("7401", str(service.server_port)))
        message = subprocess.check_output(
            ["sh", "kvstore/start", "kvstore-1", "127.0.0.1", "127.0.0.1", "127.0.0.1"],
            env={"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"},
            cwd=tmp_path,
            text=True,
        )
    assert message.split()[0] == flag


@pytest.fixture(params=["insecure", "own certificates", "generated"])
def pods(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Pods]:
    if missing := can_make_networks("hosts"):
        pytest.skip(missing)
    settings = {"timeouts": {"drain_s": 0}, "storage": {"wal_segment_bytes": 1 << 20}}
    values = {
        "insecure": {"store__insecure": True},
        "own certificates": {"store__tls__secret": "certs", "gateway__tls__secret": "certs"},
        "generated": {},
    }[request.param]
    made = rendered(store__settings=settings, gateway__enabled=True, gateway__config=GATEWAY, **values)
    running = Pods(tmp_path, made, "chaos.targets.bridge")
    if request.param != "insecure":
        (place := tmp_path / "credentials").mkdir()
        generated = runpy.run_path(str(CHART / "files" / "make_credentials.py"))["generated"]
        for key, text in generated("kvstore").items():
            (place / key).write_text(text)
        running.secrets["kvstore-credentials"] = place
    if request.param == "own certificates":
        certificates = Certificates(tmp_path / "certs", "kvstore")
        hosts = (f"*.kvstore-nodes.{NAMESPACE}.svc", f"kvstore.{NAMESPACE}.svc")
        for name in ("kvstore-0", "kvstore-1", "kvstore-2", "kvstore-3", "kvstore-1-b", "tls"):
            certificates.node(name, hosts=hosts)
        running.secrets["certs"] = certificates.directory
    yield running
    running.close()


def kvctl(pods: Pods, *arguments: str) -> str:
    variables = [f"KVCTL_ENDPOINTS={'https://' * bool(pods.secrets)}{CLIENTS}"]
    if place := pods.secrets.get("kvstore-credentials"):
        variables += [
            f"KVCTL_CA={pods.secrets.get('certs', place)}/ca.crt",
            f"KVCTL_TOKEN_FILE={place}/admin",
        ]
    done = pods.ask("env", *variables, "kvctl", *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.slow
def test_pods_found_a_cluster_grow_it_and_replace_a_lost_volume(pods: Pods) -> None:
    """Pods start one after the other, and their names resolve late."""
    for number in range(3):
        pods.start("StatefulSet", "kvstore", f"kvstore-{number}")
        time.sleep(1)
        pods.update_dns()
    pods.wait("startupProbe")
    pods.wait()
    assert pods.all_pass("livenessProbe")
    pods.update_dns()
    kvctl(pods, "put", "greeting", "hello")
    if pods.secrets:
        stranger = pods.ask("curl", "-sk", "-w", " %{http_code}", f"https://{CLIENTS}/v1/kv/greeting")
        assert stranger.stdout.endswith(" 401")
        [job] = (name for kind, name in pods.documents if kind == "Job" and "-users-" in name)
        users = pods.start("Job", job, "users")
        assert users.process.wait(WAIT_S) == 0, users.log()
        del pods.running["users"]

    pods.start("StatefulSet", "kvstore", "kvstore-3")
    pods.update_dns()
    pods.wait()
    pods.update_dns()

    service = [sys.executable, "-m", "http.server", "--directory", str(CHART), "9000"]
    with (
        subprocess.Popen([*pods.at(KUBELET), *service], stderr=subprocess.DEVNULL) as hello,
        ExitStack() as stack,
    ):
        stack.callback(hello.kill)
        gateway = pods.start("Deployment", "kvstore-gateway", "kvstore-gateway-1")
        pods.wait()
        secret = kvctl(pods, "gateway", "token", "create")
        url = f"{'https' if 'certs' in pods.secrets else 'http'}://{gateway.address}:8080/Chart.yaml"
        known = pods.ask("curl", "-skf", "-H", f"Authorization: Bearer {secret}", url)
        assert known.stdout == (CHART / "Chart.yaml").read_text()
        assert pods.ask("curl", "-skf", url).returncode == 22
        assert pods.stop("kvstore-gateway-1") == 0

    # A pod comes back with another address; another has lost its volume.
    assert pods.stop("kvstore-0") == 0
    pods.start("StatefulSet", "kvstore", "kvstore-0")
    pods.update_dns()
    pods.wait()
    assert pods.stop("kvstore-1") == 0
    pods.update_dns()
    shutil.rmtree(pods.directory / "kvstore-1")
    kvctl(pods, "node", "rm", "--dead", "--no-wait", "kvstore-1")
    pods.start("StatefulSet", "kvstore", "kvstore-1")
    pods.update_dns()
    pods.wait()
    nodes = {each["id"]: each for each in json.loads(kvctl(pods, "node", "ls", "-o", "json"))["nodes"]}
    assert nodes["kvstore-2"]["host"] == f"machine-{pods.running['kvstore-2'].address}"
    assert [each for each in nodes if each.startswith("kvstore-1-")]
    assert kvctl(pods, "get", "greeting") == "hello"


def variables_of(pod: dict) -> dict[str, dict]:
    return {each["name"]: each for each in pod["containers"][0].get("env", ())}


def keys_given(made: dict) -> dict[str, set[str]]:
    """The keys of the generated Secret that each pod gets, by the beginning of its owner's name."""
    found = {}
    for (_, name), document in made.items():
        spec = document.get("spec", {})
        pod = spec.get("jobTemplate", {"spec": spec})["spec"].get("template", {"spec": spec})["spec"]
        if "containers" in pod:
            sources = [each.get("valueFrom", {}).get("secretKeyRef") for each in variables_of(pod).values()]
            items = [
                item
                for each in pod.get("volumes", ())
                if "secret" in each
                for item in each["secret"]["items"]
            ]
            found[re.sub(r"-\w{8}$", "", name)] = {each["key"] for each in sources + items if each} - {
                "ca.crt"
            }
    return found


def test_a_claim_template_has_the_fields_that_the_api_server_would_add() -> None:
    [claim] = rendered()["StatefulSet", "kvstore"]["spec"]["volumeClaimTemplates"]
    assert (claim["apiVersion"], claim["kind"]) == ("v1", "PersistentVolumeClaim")


def test_each_pod_gets_only_the_credentials_that_it_needs_and_rendering_makes_none() -> None:
    values = {f"{part}__enabled": True for part in ("backup", "archive", "gateway", "serviceMonitor")}
    made = rendered(**values, gateway__config=GATEWAY)
    assert made == rendered(**values, gateway__config=GATEWAY)
    assert "Secret" not in {kind for kind, _ in made}
    assert keys_given(made) == {
        "kvstore": {"admin", "ca.key"},
        "kvstore-credentials": set(),
        "kvstore-users": {"admin", "backup", "gateway", "metrics"},
        "kvstore-gateway": {"gateway"},
        **{f"kvstore-{name}": {"backup"} for name in ("backup", "archive", "mount")},
        **{f"kvstore-{name}": {"admin"} for name in ("test", "upgrade-check", "rollback-check")},
    }
    [scrape] = made["ServiceMonitor", "kvstore"]["spec"]["endpoints"]
    assert (scrape["scheme"], scrape["authorization"]["credentials"]["key"]) == ("https", "metrics")
    assert "kvstore-credentials" not in str(rendered(**values, gateway__config=GATEWAY, store__insecure=True))


@pytest.mark.parametrize(
    ("store", "token"),
    [({}, "'admin'"), ({"environment": [{"name": "KVCTL_TOKEN", "value": "of the store"}]}, "of the store"),
     ({"tls": {"secret": "t"}}, "of the archive")],
)  # fmt: skip
def test_a_restore_uses_the_token_with_which_the_store_is_founded(store: dict, token: str) -> None:
    archive = {"enabled": True, "environment": [{"name": "KVCTL_TOKEN", "value": "of the archive"}]}
    pod = pod_of("Deployment", "kvstore-archive", store=store, archive=archive, restore__from="archive")
    [found] = (each for each in pod["containers"][0]["env"] if each["name"] == "KVCTL_TOKEN")
    assert token in str(found)


def test_scaling_stopping_and_restoring_restart_no_pod() -> None:
    values = {
        "store__replicas": 5,
        "store__stopped": [1],
        "archive__enabled": True,
        "restore__from": "archive",
    }
    before, after = (rendered(**each)["StatefulSet", "kvstore"]["spec"] for each in ({}, values))
    assert before["template"] == after["template"]


def started(place: Path, pod: str, volume: str) -> list[str]:
    """The options that the chart's script gives kvstored. `place` stands for /etc, and holds `data`."""
    for name in ("kvstore", "data"):
        (place / name).mkdir(exist_ok=True)
    (place / "kvstore" / "cluster.yaml").write_text("- id: kvstore-0\n")
    script = (CHART / "files" / "start").read_text().replace("exec kvstored", "exec echo")
    script = script.replace("/etc/", "./").replace("/data/", "./data/")
    command = ["sh", "-c", script, "start", pod, "nodes", "all", "::1"]
    return subprocess.check_output(command, cwd=place, env={"EMPTY_VOLUME": volume}, text=True).split()


def test_a_joined_pod_follows_the_values(tmp_path: Path) -> None:
    assert "--settings" in started(tmp_path, "kvstore-1", "join")


def test_a_new_volume_tries_each_certificate_until_it_has_joined(tmp_path: Path) -> None:
    (tmp_path / "kvstore-tls").mkdir()
    for name in ("0", "0-b", "0-e8", "1-z"):
        (tmp_path / "kvstore-tls" / f"kvstore-{name}.crt").touch()
    assert [started(tmp_path, "kvstore-0", "join")[3] for _ in range(4)] == [
        "kvstore-0-e8",
        "kvstore-0-b",
    ] * 2
    (tmp_path / "data" / "kvstore-0-b" / "wal").mkdir(parents=True)
    assert started(tmp_path, "kvstore-0", "")[3] == "kvstore-0-b"


@pytest.mark.parametrize(("first", "later"), [("archive", "archive"), ("", "archive"), ("archive", "")])
def test_only_a_cluster_that_was_founded_for_a_restore_awaits_it(
    tmp_path: Path, first: str, later: str
) -> None:
    (tmp_path / "kvstore").mkdir()
    (tmp_path / "kvstore" / "restore").write_text(first)
    assert ("--await-restore" in started(tmp_path, "kvstore-0", "found")) == bool(first)
    (tmp_path / "data" / "kvstore-0" / "wal").mkdir(parents=True)
    for value in (later, "archive"):
        (tmp_path / "kvstore" / "restore").write_text(value)
        assert ("--await-restore" in started(tmp_path, "kvstore-0", "")) == (first == later)


@pytest.mark.parametrize("source", ["archive", "backup"])
@pytest.mark.parametrize(("directory", "path"), [(None, ""), ("a/b", "a/b"), ("/backups/a/b", "a/b")])
def test_a_restore_reads_the_chosen_directory(source: str, directory: str | None, path: str) -> None:
    """None removes a default, as `--reuse-values` can."""
    restore = {"from": source, "directory": directory, "at": None}
    made = rendered(restore=restore, archive__enabled=True, backup__enabled=True)
    assert f"kvctl backup restore /backups/{path} --once;" in str(made)


def test_a_restore_shifts_the_deadlines_on_request() -> None:
    made = rendered(restore={"from": "backup", "shiftDeadlines": True}, backup__enabled=True)
    assert "--once --shift-deadlines;" in str(made)


@pytest.mark.slow
@pytest.mark.parametrize(("founders", "count"), [(1, 1), (1, 2), (2, 3)])
def test_founders_without_data_wait_until_all_other_pods_are_empty(
    tmp_path: Path, founders: int, count: int
) -> None:
    if missing := can_make_networks("hosts"):
        pytest.skip(missing)
    settings = {"timeouts": {"drain_s": 0, "founding_s": 0}, "storage": {"wal_segment_bytes": 1 << 20}}
    store = {"founders": founders, "replicas": count, "replication": 1, "shards": 1, "settings": settings}
    names = [f"kvstore-{number}" for number in range(count)]

    def until(holds: Callable[[], bool]) -> None:
        end = time.monotonic() + WAIT_S
        while not holds():
            assert time.monotonic() < end, [pod.log()[-2000:] for pod in pods.running.values()]
            pods.update_dns()
            time.sleep(0.2)

    with closing(Pods(tmp_path, rendered(store=store, store__insecure=True), "chaos.targets.bridge")) as pods:
        for name in names:
            pods.start("StatefulSet", "kvstore", name)
        until(lambda: pods.all_pass("readinessProbe"))
        if count == founders:
            assert "waits for a cluster" not in pods.running["kvstore-0"].log()
            return
        for name in names:
            pods.stop(name)
        pods.update_dns()
        for name in names[:founders]:
            shutil.rmtree(tmp_path / name)
            pods.start("StatefulSet", "kvstore", name)
        until(lambda: all(f"{names[-1]} may have its data" in pod.log() for pod in pods.running.values()))
        time.sleep(3)  # Longer than a founder looks for the Service.
        assert not list(tmp_path.glob("kvstore-0/data/*")), "silence was taken for an empty volume"
        assert pods.stop("kvstore-0") == 0


def test_the_backup_job_makes_backups(tmp_path: Path) -> None:
    made = rendered(backup={"enabled": True, "keep": 1}, store__insecure=True)
    assert made["PersistentVolumeClaim", "kvstore-backup"]["metadata"]["annotations"]
    pod = made["CronJob", "kvstore-backup"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    assert container["env"] == [{"name": "KVCTL_ENDPOINTS", "value": ",".join(PODS)}]
    mount, _ = container["volumeMounts"]
    arguments = [str(tmp_path) if each == mount["mountPath"] else each for each in container["command"][1:]]
    with LiveCluster() as cluster:
        for _ in range(2):
            assert run_kvctl(*arguments, "--endpoints", cluster.endpoints[0]).exit_code == 0
    assert len(list(tmp_path.glob("*/manifest.json"))) == 1


def test_one_pod_follows_the_store_onto_its_own_claim() -> None:
    made = rendered(archive={"enabled": True, "fullEvery": "6h"}, store__insecure=True)
    assert made["PersistentVolumeClaim", "kvstore-archive"]["metadata"]["annotations"]
    deployment = made["Deployment", "kvstore-archive"]["spec"]
    assert (deployment["replicas"], deployment["strategy"]) == (1, {"type": "Recreate"})
    [container] = deployment["template"]["spec"]["containers"]
    variables = {each["name"]: each["value"] for each in container["env"]}
    assert variables == {"KVCTL_ENDPOINTS": ",".join(PODS), "KVCTL_AWAIT_RESTORE": "1"}
    assert container["command"][:3] == ["kvctl", "backup", "follow"]
    given = follow.make_context("follow", container["command"][3:]).params
    assert (str(given["directory"]), given["full_every_s"]) == (
        container["volumeMounts"][0]["mountPath"],
        21600,
    )


def test_the_backup_job_gets_the_authority_and_no_private_key() -> None:
    made = rendered(backup={"enabled": True, "storage": {"existingClaim": "nfs"}}, store__tls={"secret": "t"})
    assert ("PersistentVolumeClaim", "kvstore-backup") not in made
    pod = made["CronJob", "kvstore-backup"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    assert variables_of(pod)["KVCTL_ENDPOINTS"]["value"] == ",".join(f"https://{each}" for each in PODS)
    claim, authority, _ = pod["volumes"]
    assert claim["persistentVolumeClaim"] == {"claimName": "nfs"}
    assert authority["secret"]["items"] == [{"key": "ca.crt", "path": "ca.crt"}]


def test_every_pod_takes_labels_and_annotations() -> None:
    more = {"enabled": True, "podLabels": {"team": "a"}, "podAnnotations": {"note": "b"}}
    parts = dict.fromkeys(("store", "checks", "backup", "archive", "mirror", "gateway"), more)
    made = rendered(**parts, gateway__config=GATEWAY, mirror__source=["paris:7401"])
    specs = [each["spec"].get("jobTemplate", each)["spec"] for each in made.values() if "spec" in each]
    pods = [each["template"]["metadata"] for each in specs if "template" in each]
    pods.append(made["Pod", "kvstore-test"]["metadata"])
    assert [(each["labels"]["team"], each["annotations"]["note"]) for each in pods] == [("a", "b")] * 11
    assert "team" not in str([each.get("selector") for each in specs])


def test_the_users_variable_replaces_that_of_the_chart() -> None:
    """Kubernetes refuses to apply a name twice."""
    mine = {"name": "KVCTL_ENDPOINTS", "value": "elsewhere:7401"}
    [container] = pod_of("StatefulSet", "kvstore", store__environment=[mine])["containers"]
    assert [each for each in container["env"] if each["name"] == mine["name"]] == [mine]


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool")
def test_prometheus_scrapes_each_pod_once_and_alerts_for_this_release(tmp_path: Path) -> None:
    made = rendered(serviceMonitor__enabled=True, prometheusRule__enabled=True)
    wanted = made["ServiceMonitor", "kvstore"]["spec"]["selector"]["matchLabels"].items()
    selected = [name for name, each in made.items() if wanted <= each["metadata"]["labels"].items()]
    assert selected == [("Service", "kvstore-nodes")]
    rules = made["PrometheusRule", "kvstore"]["spec"]
    for rule in rules["groups"][0]["rules"]:
        assert not re.search(
            r"\b(up|kv\w*_\w+|process_\w+)\b(?!{job=.kvstore(-gateway)?.,namespace=.prod)", rule["expr"]
        )
    (tmp_path / "rules").write_text(json.dumps(rules))
    subprocess.run(["promtool", "check", "rules", tmp_path / "rules"], check=True)


@pytest.mark.slow
def test_the_alerts_on_gateways_ask_for_the_job_that_scrapes_them() -> None:
    made = rendered(
        serviceMonitor__enabled=True,
        prometheusRule__enabled=True,
        gateway__enabled=True,
        gateway__config={"routes": [{"path": "/", "backend": "http://shop"}]},
    )
    monitor = made["ServiceMonitor", "kvstore-gateway"]["spec"]
    wanted, [endpoint] = monitor["selector"]["matchLabels"].items(), monitor["endpoints"]
    [service] = [each["spec"] for each in made.values() if wanted <= each["metadata"]["labels"].items()]
    assert service["selector"] == made["Service", "kvstore-gateway"]["spec"]["selector"]
    assert [port["name"] for port in service["ports"]] == [endpoint["port"]]
    jobs = re.findall(r'kvgateway_\w+{job="([^"]+)"', str(made["PrometheusRule", "kvstore"]))
    assert set(jobs) == {endpoint["relabelings"][0]["replacement"]}
