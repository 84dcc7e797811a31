"""Gateways with a real cluster: authentication, rate limits, and the failure of nodes."""

import json
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvstore.gateway.tokens import hash_of
from tests.support.gateway_process import gateway, service, slow_down_limiters
from tests.support.local_cluster import kvctl, served_cluster
from tests.support.processes import until

pytestmark = pytest.mark.slow

USERS = "/api/v1/users/7"


def config(cluster, url):
    return (
        f"store: {json.dumps(list(cluster.client.values()))}\n"
        f"backends: {{users: {{urls: ['{url}'], timeout: 20s}}}}\n"
        "routes: [{match: '/api/v1/*', backend: users, idempotency: optional}]\n"
    )


def create(cluster, *options):
    made = kvctl(cluster, "gateway", "token", "create", *options)
    assert made.returncode == 0, made.stderr
    return made.stdout.strip()


def post(running, secret=None, path=USERS, **headers):
    if secret is not None:
        headers["Authorization"] = f"Bearer {secret}"
    return running.ask(path, "POST", **headers)[0]


def test_callers_are_authenticated_and_rate_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    slow_down_limiters(monkeypatch, tmp_path)
    with ExitStack() as stack:
        cluster = stack.enter_context(served_cluster(tmp_path / "cluster"))
        users = stack.enter_context(service("users"))
        both = []
        for name in ("one", "other"):
            (tmp_path / name).mkdir()
            both.append(stack.enter_context(gateway(tmp_path / name, config(cluster, users.url))))
        one, other = both

        good = create(cluster, "--routes", "/api/v1/users/*")
        assert one.ask(USERS, "POST", Authorization=f"Bearer {good}") == (200, b"users")
        assert post(one) == 401
        assert post(one, "kvg_unknown") == 401
        assert post(one, good, "/api/v1/orders") == 403

        short = create(cluster, "--expires", "1s")
        until(lambda: post(one, short) == 401)

        revoked = create(cluster)
        assert [post(each, revoked) for each in both] == [200, 200]
        listed = json.loads(kvctl(cluster, "gateway", "token", "ls", "-o", "json").stdout)["tokens"]
        assert len(listed) == 3
        for each in listed:
            assert kvctl(cluster, "gateway", "token", "revoke", each["id"]).returncode == 0
        until(lambda: [post(each, revoked) for each in both] == [401, 401])

        limited = create(cluster, "--rate", "40/hour")
        with ThreadPoolExecutor(16) as threads:
            found = Counter(threads.map(lambda each: post(each, limited), both * 50))
        assert found == {200: 40, 429: 60}
        connection = HTTPConnection("127.0.0.1", other.port, timeout=30)
        connection.request("POST", USERS, headers={"Authorization": f"Bearer {limited}"})
        refused = connection.getresponse()
        assert (refused.status, json.loads(refused.read())["violated-policies"]) == (429, ["token"])
        assert 0 < int(refused.headers["Retry-After"]) <= 3600
        connection.close()

        again = create(cluster)
        assert post(one, again, **{"Idempotency-Key": "k"}) == 200
        asked = len(users.asked)
        until(lambda: post(other, again, **{"Idempotency-Key": "k"}) == 200)
        assert len(users.asked) == asked
        secrets = (good, short, revoked, limited, again)
        for each in both:
            output = each.out.read_text() + each.err.read_text()
            assert not any(secret in output for secret in secrets)


def test_a_reset_gives_a_token_of_a_tier_its_quota_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_down_limiters(monkeypatch, tmp_path)
    (tmp_path / "limits.yaml").write_text(
        "plans: {by: key, rate: 100/second, rates: {'tier:free': 1/day}}\n"
        "writes: {by: [user, endpoint], endpoints: ['POST /api/*'], rate: 1/day}\n"
        "places: {by: [key, ip], rate: 100/day}\n"
    )
    with served_cluster(tmp_path / "cluster", nodes=1, shards=1) as cluster, service("users") as users:
        assert kvctl(cluster, "limit", "apply", str(tmp_path / "limits.yaml")).returncode == 0
        shown = json.loads(kvctl(cluster, "limit", "get", "plans", "-o", "json").stdout)
        assert shown["rates"] == {"tier:free": "1/day"}
        secret = create(cluster, "--tier", "free", "--rate", "1/day")
        with gateway(tmp_path, config(cluster, users.url)) as running:
            assert post(running, secret) == 200
            refusal = json.loads(running.ask(USERS, "POST", Authorization=f"Bearer {secret}")[1])
            assert sorted(refusal["violated-policies"]) == ["plans", "token", "writes"]
            done = kvctl(cluster, "gateway", "token", "reset", hash_of(secret)[:16])
            assert (done.returncode, "the policy places" in done.stderr) == (0, True)
            assert [post(running, secret) for _ in range(2)] == [200, 429]


def test_nodes_that_die_one_by_one_and_all_at_once(tmp_path: Path) -> None:
    with (
        served_cluster(tmp_path / "cluster") as cluster,
        service("users") as users,
        gateway(tmp_path, config(cluster, users.url)) as running,
    ):
        secrets = [create(cluster), create(cluster, "--rate", "10000/hour")]
        unseen = create(cluster)
        found: Counter[int] = Counter()
        is_over = threading.Event()

        def ask_on(secret):
            while not is_over.is_set():
                found[post(running, secret)] += 1
                time.sleep(0.01)

        threads = [threading.Thread(target=ask_on, args=(each,)) for each in secrets]
        for thread in threads:
            thread.start()
        try:
            for name in cluster.names:
                before = found[200]
                cluster.kill(name)
                until(lambda before=before: found[200] > before + 100)
                cluster.start(name)
                cluster.wait_until_served(60)
            assert set(found) == {200}
            # Stop a majority, then the last node. A node without a quorum must not make the gateway drop its
            # state.
            for names in (cluster.names[:2], cluster.names[2:]):
                for name in names:
                    cluster.kill(name)
                before, until_s = found[200], time.monotonic() + 4
                until(lambda before=before, s=until_s: found[200] > before + 50 and time.monotonic() > s)
                assert set(found) == {200}
            assert post(running, unseen) == 503
        finally:
            is_over.set()
            for thread in threads:
                thread.join()
        assert post(running, secrets[0], **{"Idempotency-Key": "k"}) == 503
        cluster.start()
        cluster.wait_until_served(60)
        until(lambda: post(running, unseen) == 200)


@pytest.mark.parametrize("is_open", [False, True])
def test_a_gateway_started_in_an_outage_begins_to_authorize_when_the_store_is_back(
    tmp_path: Path, is_open: bool
) -> None:
    limits = tmp_path / "limits.yaml"
    limits.write_text("strict: {by: ip, endpoints: [GET /open], rate: 2, period: hour, on_outage: closed}")
    with served_cluster(tmp_path / "cluster") as cluster, service("users") as users:
        secret = create(cluster)
        assert kvctl(cluster, "limit", "apply", str(limits)).returncode == 0
        for name in cluster.names:
            cluster.kill(name)
        unnamed = "routes: [{match: GET /open, backend: users, auth: none}, "
        text = "without_policies: open\n" * is_open + config(cluster, users.url).replace("routes: [", unnamed)
        with gateway(tmp_path, text, probe="/livez") as running:
            status, words = (200, b"users") if is_open else (503, b"set policies_file or without_policies")
            for answer in (running.ask("/open") for _ in range(3)):
                assert (answer[0], words in answer[1]) == (status, True)
            assert (post(running, secret), running.admin("/readyz")[0]) == (503, status)
            assert ("shared rate limits are not enforced" in str(running.readiness())) == is_open
            until(lambda: "the store cannot be used" in str(running.readiness()["warnings"]))
            cluster.start()
            cluster.wait_until_served(60)
            until(lambda: running.admin("/readyz")[0] == 200)
            until(lambda: post(running, secret) == 200)
            until(lambda: running.ask("/open")[0] == 429)
            until(lambda: running.readiness()["warnings"] == [])


def test_a_demo_has_a_gateway_before_a_service(tmp_path: Path) -> None:
    script = """
    curl -s -H "Authorization: Bearer $GATEWAY_TOKEN" -d hi "$GATEWAY_URL/api/v1/x"
    curl -s -o /dev/null -w '%{http_code}' "$GATEWAY_URL/api/v1/x"
    """
    command = [sys.executable, "-m", "kvstore.cli", "demo", "--nodes", "1", "--gateway", "--exec", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    answer, refused = done.stdout.splitlines()
    served = json.loads(answer)
    assert (served["method"], served["path"], served["body"], len(served["who"])) == (
        "POST",
        "/api/v1/x",
        "hi",
        16,
    )
    assert refused == "401"
