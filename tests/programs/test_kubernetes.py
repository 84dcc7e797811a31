"""Kubernetes' API server, with kubectl."""

import json
import re
from base64 import b64encode
from functools import partial
from urllib.parse import quote

import pytest

from tests.programs.clients import Etcdctl
from tests.programs.kubernetes import api_server
from tests.programs.running import Failed, Program, eventually, output_of
from tests.programs.stores import post

pytestmark = [pytest.mark.programs, pytest.mark.timeout(900)]

MAPS = "/api/v1/namespaces/default/configmaps"
NAMES = [f"map-{number:02}" for number in range(25)]


@pytest.fixture
def kubectl(store, tmp_path):
    with api_server(store.addresses, tmp_path) as command:
        yield command


def test_kubectl_creates_watches_pages_and_deletes(store, kubectl):
    run = partial(output_of, *kubectl)

    def listed(query):
        return json.loads(run("get", "--raw", f"{MAPS}?{query}"))

    def create(names, text):
        items = [
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"text": text}}
            for name in names
        ]
        run("create", "--validate=false", "-f", "-", given="".join(map(json.dumps, items)))

    def events(count):
        return [
            (each["type"], each["object"]["metadata"]["name"]) for each in map(json.loads, watch.lines(count))
        ]

    version = listed("")["metadata"]["resourceVersion"]
    with Program([*kubectl, "get", "--raw", f"{MAPS}?watch=1&resourceVersion={version}"]) as watch:
        create(NAMES, "small")
        assert events(len(NAMES)) == [("ADDED", name) for name in NAMES]
        page = listed("limit=10")

        store.disturb()

        large = "x" * (2**20 - len("text"))
        create(["zz-large"], large)
        names = [item["metadata"]["name"] for item in page["items"]]
        while token := page["metadata"].get("continue"):
            page = listed(f"limit=10&continue={quote(token)}")
            names += [item["metadata"]["name"] for item in page["items"]]
        assert names == NAMES, "all pages show the state of the first"
        assert run("get", "configmap", "zz-large", "-o", "jsonpath={.data.text}") == large
        assert len(run("get", "configmaps", "--chunk-size=7", "-o", "name").split()) == len(NAMES) + 1

        old = run("get", "configmap", NAMES[0], "-o", "json")
        run("label", "configmap", NAMES[0], "colour=red")
        with pytest.raises(Failed, match="the object has been modified"):
            run("replace", "--validate=false", "-f", "-", given=old)
        run("delete", "configmap", "--all", "--wait=false")
        assert events(2) == [("ADDED", "zz-large"), ("MODIFIED", NAMES[0])]
        assert events(len(NAMES) + 1) == [("DELETED", name) for name in [*NAMES, "zz-large"]]
    assert listed("")["items"] == []

    def is_compacted():
        try:
            Etcdctl(store.addresses)("get", "any", f"--rev={version}")
        except Failed as error:
            return "has been compacted" in str(error)
        return False

    eventually(is_compacted)
    assert run("get", "--raw", "/readyz") == "ok"
    # The server answers lists from its cache only if its watches get progress notices when it asks.
    reads = re.findall(
        r"^apiserver_watch_cache_consistent_read_total\{(.*)\}", run("get", "--raw", "/metrics"), re.M
    )
    assert store.is_real or any('"configmaps"' in each and 'success="true"' in each for each in reads)


@pytest.fixture
def large_maps(store):
    """Stores 135 ConfigMaps of 1 MB, more than `etcd.answer_bytes_max`, before the API server starts."""
    for number in range(135):
        names = {"name": f"m{number}", "namespace": "default", "labels": {"number": str(number)}}
        item = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": names, "data": {"text": "x" * 10**6}}
        fields = {"key": f"/registry/configmaps/default/m{number}", "value": json.dumps(item)}
        encoded = {name: b64encode(text.encode()).decode() for name, text in fields.items()}
        post(store.follower, "/v3/kv/put", encoded)


@pytest.mark.usefixtures("large_maps")
def test_the_api_server_loads_a_resource_whose_page_exceeds_the_limit_of_answers(store, kubectl):
    """It fills its cache by Ranges of 10,000 keys."""
    store.disturb()
    query = f"{MAPS}?resourceVersion=0&labelSelector=number=99"
    listed = json.loads(eventually(lambda: output_of(*kubectl, "get", "--raw", query)))
    assert [item["metadata"]["name"] for item in listed["items"]] == ["m99"]
    metrics = output_of(*kubectl, "get", "--raw", "/metrics")
    assert re.search(r'^apiserver_watch_cache_initializations_total\{.*"configmaps"', metrics, re.M)
