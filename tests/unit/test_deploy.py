"""The samples for monitoring in `deploy/`; `tests/integration/test_balancers.py` has those for balancers."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from string import Template

import pytest
import yaml
from prometheus_client import ProcessCollector

from kvstore.cli.backup.archive_commands import follow
from kvstore.gateway.config.reading import parse
from kvstore.gateway.monitoring.metrics import GatewayMetrics
from kvstore.node.telemetry.metrics import NodeMetrics
from tests.reference.metrics import families

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"

needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="needs promtool (Debian: apt-get install prometheus)"
)


def test_the_chart_has_a_copy_of_the_alerts() -> None:
    """Helm reads only the chart's own files, and Git for Windows makes no symbolic links."""
    assert (DEPLOY / "chart/files/alerts.yaml").read_text() == (DEPLOY / "alerts.yaml").read_text()
    assert not any(path.is_symlink() for path in DEPLOY.rglob("*"))


def test_alerts_name_only_metrics_and_labels_that_a_node_has() -> None:
    known = {family.name: family for family in NodeMetrics().families}
    document = yaml.safe_load((DEPLOY / "alerts.yaml").read_text())
    rules = [rule for group in document["groups"] for rule in group["rules"]]
    named = {name.removesuffix("_bucket") for rule in rules for name in re.findall(r"\bkv_\w+", rule["expr"])}
    assert named - set(known) == set()
    for rule in rules:
        used = set(re.findall(r"\$labels\.(\w+)", rule["annotations"]["summary"]))
        of = [known[name].label_names for name in known if name in rule["expr"]]
        made = set(re.findall(r'label_replace\(\w+, "(\w+)"', rule["expr"]))
        assert used - made - {"instance", "job"} <= {label for names in of for label in names}, rule["alert"]


@pytest.mark.slow
@needs_promtool
@pytest.mark.parametrize(
    "command",
    [
        ("check", "rules", "alerts.yaml"),
        ("check", "config", "prometheus.yaml"),
        ("test", "rules", "alerts_test.yaml"),
    ],
    ids=" ".join,
)
def test_promtool_finds_no_fault(command: tuple[str, ...]) -> None:
    done = subprocess.run(["promtool", *command], cwd=DEPLOY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@needs_promtool
def test_alerts_fire_alike_with_the_target_labels_of_kubernetes(tmp_path: Path) -> None:
    document = yaml.safe_load((DEPLOY / "alerts_test.yaml").read_text())
    document["rule_files"] = [str(DEPLOY / "alerts.yaml")]
    for test in document["tests"]:
        for each in test["input_series"]:
            each["series"] = re.sub(r'instance=("\w+")', r'\g<0>, pod=\1, container="node"', each["series"])
        # Only the number of alerts is compared, because their labels differ.
        checks = [each for each in test.get("promql_expr_test", []) if each["expr"].startswith("count")]
        for each in test.pop("alert_rule_test", []):
            firing = f'ALERTS{{alertname="{each["alertname"]}", alertstate="firing"}}'
            count = [{"labels": "{}", "value": len(each.get("exp_alerts") or ())}]
            expression = f"count({firing}) or vector(0)"
            checks.append({"expr": expression, "eval_time": each["eval_time"], "exp_samples": count})
        test["promql_expr_test"] = checks
    file = tmp_path / "test.yaml"
    file.write_text(yaml.safe_dump(document))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def dashboard_targets(name: str) -> list[dict[str, str]]:
    document = json.loads((DEPLOY / f"{name}_dashboard.json").read_text())
    return [target for panel in document["panels"] for target in panel.get("targets", ())]


def dashboard_expressions(name: str = "gateway") -> list[str]:
    return [target["expr"] for target in dashboard_targets(name)]


def test_the_stores_dashboard_shows_only_series_and_labels_that_a_node_reports() -> None:
    series = {
        each.name: set(each.labels)
        for metric in ProcessCollector(registry=None).collect()
        for each in metric.samples
    }
    series["up"] = set()
    for family in families():
        if family.kind == "histogram":
            series |= {f"{family.name}_bucket": {"le", *family.label_names}}
            series |= {f"{family.name}_count": set(family.label_names)}
        else:
            series[family.name] = set(family.label_names)
    for target in dashboard_targets("store"):
        expression = target["expr"]
        selectors = re.findall(r"(\w+)\{([^}]*)\}", expression)
        assert [name for name, _ in selectors] == re.findall(r"\b(?:kv_\w+|process_\w+|up)", expression) != []
        groups = [set(group.split(", ")) for group in re.findall(r"by \(([^)]*)\)", expression)]
        legend = set(re.findall(r"\{\{(\w+)\}\}", target["legendFormat"]))
        assert all(legend <= group for group in groups), expression
        for name, matchers in selectors:
            used = legend.union(re.findall(r'(\w+)(?:=|!=|=~|!~)"', matchers), *groups)
            assert {"job", "namespace"} <= used, expression
            added = re.findall(rf'label_replace\({name}{{[^}}]*}}, "(\w+)"', expression)
            assert used <= {"job", "namespace", "instance", "node", *series[name], *added}, expression
            is_cumulative = name.endswith(("_total", "_bucket", "_count"))
            assert is_cumulative == (f"rate({name}{{" in expression), expression


def test_the_dashboard_shows_only_what_a_gateway_reports() -> None:
    labels = {
        family.name: {"job", "namespace", "le", *family.label_names} for family in GatewayMetrics().families
    }
    shown = set()
    for expression in dashboard_expressions():
        names = {name.removesuffix("_bucket") for name in re.findall(r"\bkvgateway_\w+", expression)}
        assert names <= set(labels), expression
        assert 'job="$job", namespace="$namespace"' in expression
        shown |= names
        used = re.findall(r"(\w+)!?=", expression)
        for group in re.findall(r"by \(([^)]*)\)", expression):
            used += group.split(", ")
        assert all(set(used) <= labels[name] for name in names), expression
    assert shown


@pytest.mark.slow
@needs_promtool
@pytest.mark.parametrize("name", ["gateway", "store"])
def test_promtool_understands_the_dashboard(tmp_path: Path, name: str) -> None:
    rules = [
        {"record": f"r{number}", "expr": expression.replace("$__rate_interval", "1m")}
        for number, expression in enumerate(dashboard_expressions(name))
    ]
    file = tmp_path / "rules.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    done = subprocess.run(["promtool", "check", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@needs_promtool
def test_the_dashboard_shows_an_outage_of_its_own_cluster_only(tmp_path: Path) -> None:
    """The cluster without a namespace is healthy, then leaderless, then down. The other stays healthy."""
    down, _, leaderless, *_ = (
        Template(each).safe_substitute(job="kv", namespace="") for each in dashboard_expressions("store")
    )
    series = {
        'up{job="kv"}': "1 1 0",
        'kv_raft_has_leader{job="kv", shard="0"}': "1 0 stale",
        'up{job="kv", namespace="other"}': "1 1 1",
        'kv_raft_has_leader{job="kv", namespace="other", shard="0"}': "1 1 1",
    }
    checks = [
        {
            "expr": each,
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": "{}", "value": n} for n in shown],
        }
        for each, minutes in {f"sum({down})": ([0], [0], [1]), leaderless: ([0], [1], [])}.items()
        for minute, shown in enumerate(minutes)
    ]
    given = [{"series": name, "values": values} for name, values in series.items()]
    file = tmp_path / "test.yaml"
    file.write_text(
        json.dumps({"tests": [{"interval": "1m", "input_series": given, "promql_expr_test": checks}]})
    )
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_gateway_of_the_compose_file_fits_its_services() -> None:
    settings = parse((DEPLOY / "gateway.compose.yaml").read_text(), "gateway.yaml", {})
    assert settings.warnings() == []
    services = yaml.safe_load((DEPLOY.parent / "docker-compose.yml").read_text())["services"]
    named = {address.partition(":")[0] for address in settings.store}
    named |= {url.split("/")[2].partition(":")[0] for each in settings.backends.values() for url in each.urls}
    assert named <= set(services)
    # Without a profile, only the nodes are started.
    assert {name for name, each in services.items() if "profiles" not in each} == {"n1", "n2", "n3"}


def test_the_unit_and_the_compose_file_give_the_archiver_valid_arguments() -> None:
    unit = (DEPLOY / "kvstore-archive.service").read_text()
    variables = dict(re.findall(r"(\w+)=(\w+)", re.search(r"^Environment=(.*)", unit, re.MULTILINE)[1]))
    of_unit = Template(re.search(r"ExecStart=(.*)", unit)[1]).substitute(variables).split()
    service = yaml.safe_load((DEPLOY.parent / "docker-compose.yml").read_text())["services"]["archive"]
    of_compose = [re.sub(r"\$\{\w+:-(\w+)}", r"\1", each) for each in service["entrypoint"]]
    for command, volume in ((of_unit, "/var/lib/kvstore-archive"), (of_compose, "/data")):
        assert command[1:3] == ["backup", "follow"]
        assert follow.make_context("follow", command[3:]).params["directory"].is_relative_to(volume)


def test_one_service_of_the_compose_file_builds_the_image_of_all() -> None:
    """Concurrent builds of the same tag fail with "image already exists"."""
    services = yaml.safe_load((DEPLOY.parent / "docker-compose.yml").read_text())["services"]
    assert [name for name, each in services.items() if "build" in each] == ["n1"]
    assert len({each["image"] for each in services.values()}) == 1


@pytest.mark.parametrize(("port", "field", "number"), [("etcd", "etcd", 2379), ("redis", "resp", 6379)])
def test_the_compose_cluster_with_another_port_differs_in_nothing_else(
    port: str, field: str, number: int
) -> None:
    plain, with_port = (
        yaml.safe_load((DEPLOY / name).read_text())
        for name in ("cluster.compose.yaml", f"cluster.{port}.compose.yaml")
    )
    services = yaml.safe_load((DEPLOY / f"{port}.compose.yml").read_text())["services"]
    for node in with_port["nodes"]:
        assert node.pop(field) == f"{node['id']}:{number}"
        [mount] = services[node["id"]]["volumes"]
        assert (DEPLOY.parent / mount.partition(":")[0]).exists()
    assert with_port == plain
