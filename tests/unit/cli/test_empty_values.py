"""No field of any document may be empty, unless it is listed as harmless. The fields come from the types."""

import json
from copy import deepcopy
from fnmatch import fnmatch

import msgspec
import pytest
from msgspec import inspect

from kvstore.base.config import Config, ConfigError, parse_config
from kvstore.base.config import reading as cluster_file
from kvstore.base.config.settings import SECTIONS
from kvstore.cli.apps.cache import _CACHES
from kvstore.cli.apps.experiment import _EXPERIMENTS
from kvstore.cli.apps.rate_limit import _POLICIES
from kvstore.client import Client
from kvstore.extensions.caches.http import Cache
from kvstore.extensions.experiments.http import Experiment
from kvstore.extensions.limits.http import Policy
from kvstore.gateway.config import reading as gateway_file
from kvstore.gateway.settings import Settings

FILES = {"certificate": "c.pem", "key": "k.pem", "ca": "ca.pem"}
CORS = {"origins": ["https://app.example"]}
CLUSTER = {
    "cluster": "c",
    "replication": 1,
    "nodes": [{"id": "n1", "client": "127.0.0.1:1", "peer": "127.0.0.1:2"}],
    "tls": {"client": FILES, "peer": dict(FILES)},
}
GATEWAY = {
    "auth": "none",
    "tls": {"certificate": "c.pem", "key": "k.pem"},
    "jwt": {"keys": "jwks.json", "issuer": "id", "audience": "api"},
    "cors": CORS,
    "backends": {"x": {"urls": ["https://users"], "health": {"path": "/"}}},
    "routes": [{"match": "/users/*", "backend": "x", "cors": dict(CORS)}],
    "pages": {"/home": {"sections": {"x": {"backend": "x", "path": "/me"}}, "cors": dict(CORS)}},
}


def paths_of(kind, sample):
    """The path of each field that the type has, with the sample's own names as the keys of mappings."""
    match kind:
        case inspect.StructType(fields=fields) | inspect.TypedDictType(fields=fields):
            inner = {each.encode_name: each.type for each in fields}
        case inspect.DictType(value_type=each) if not isinstance(sample, list):
            inner = dict.fromkeys(sample or ["x"], each)
        case inspect.CollectionType(item_type=each) if isinstance(sample, list):
            return [(0, *path) for path in paths_of(each, sample[0])]
        case inspect.UnionType(types=kinds):
            return list(dict.fromkeys(path for each in kinds for path in paths_of(each, sample)))
        case inspect.Metadata(type=each):
            return paths_of(each, sample)
        case _:
            return []
    known = sample if isinstance(sample, dict) else {}
    return [(name, *path) for name, each in inner.items() for path in [(), *paths_of(each, known.get(name))]]


def emptied(sample, path):
    document = place = deepcopy(sample)
    for name in path[:-1]:
        place = place[name] if isinstance(name, int) else place.setdefault(name, {})
    place[path[-1]] = None
    return document


def assert_only_the_harmless_pass(kind, sample, is_accepted, may_be_empty, widening):
    assert is_accepted(sample)
    paths = {".".join(map(str, path)): path for path in paths_of(inspect.type_info(kind), sample)}
    accepted = [name for name, path in paths.items() if is_accepted(emptied(sample, path))]
    assert accepted
    for name in accepted:
        assert any(fnmatch(name.replace(".0", ""), each.removesuffix(".**")) for each in may_be_empty), name
    assert set(widening) <= paths.keys() - set(accepted)


def reads(parse):
    def is_accepted(document):
        try:
            parse(json.dumps(document).replace(": null", ": "))
        except ConfigError:
            return False
        return True

    return is_accepted


@pytest.mark.slow
def test_gateway_yaml():
    widening = ["jwt.audience", "jwt.issuer", "address_limit", "without_policies", "store_tls.ca"]
    widening += [f"routes.0.{name}" for name in ("auth", "scopes", "host", "cors", "body_bytes_max")]
    is_accepted = reads(lambda text: gateway_file.parse(text, "f", {}))
    assert_only_the_harmless_pass(Settings, GATEWAY, is_accepted, gateway_file.MAY_BE_EMPTY, widening)


def test_a_variable_may_fill_in_what_the_file_leaves_empty():
    text = "jwt: {keys: jwks.json, issuer: id, audience: }\naddress_limit:\n"
    variables = {"KVGATEWAY_JWT_AUDIENCE": "api", "KVGATEWAY_ADDRESS_LIMIT": "9/second"}
    variables["KVGATEWAY_ROUTES"] = "/*=http://users"
    assert gateway_file.parse(text, "f", variables).jwt.audience == "api"
    with pytest.raises(ConfigError, match=r"jwt\.audience: has no value"):
        gateway_file.parse(text, "f", variables | {"KVGATEWAY_JWT_AUDIENCE": ""})


@pytest.mark.slow
def test_cluster_yaml():
    harmless = (*cluster_file.MAY_BE_EMPTY, *SECTIONS, "tls")
    assert_only_the_harmless_pass(Config, CLUSTER, reads(parse_config), harmless, ["tls.peer.ca"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "kind", "sample", "documents", "widening"),
    [
        ("limit", Policy, {"by": "ip", "rate": "1/day"}, _POLICIES, ["endpoints"]),
        ("cache", Cache, {"capacity": "1MiB"}, _CACHES, ["capacity"]),
        ("experiment", Experiment, {"enabled": True}, _EXPERIMENTS, ["target", "traffic"]),
    ],
)
def test_the_documents_of_kvctl(run, command, kind, sample, documents, widening):
    def is_accepted(document):
        text = msgspec.json.encode({"x": document}).replace(b":null", b": ")
        return run(command, "apply", "-", "--dry-run", stdin=text).exit_code == 0

    assert_only_the_harmless_pass(kind, sample, is_accepted, documents.may_be_empty, widening)


def test_a_null_that_is_spelled_out_means_the_default(run, cluster):
    """Programs send such documents, and tools write such files."""
    text = "address_limit: ~\n"
    assert gateway_file.parse(text, "f", {"KVGATEWAY_ROUTES": "/*=http://users"}).address_limit is None
    assert run("experiment", "apply", "-", stdin=b"x: {enabled: true, target: null}").exit_code == 0
    with Client(*cluster.endpoints) as client:
        client.fetch("PUT", "/v1/limits/policies/x", {"by": "ip", "rate": "1/day", "endpoints": None})


@pytest.mark.parametrize(("rate", "exit_code"), [("", 2), ("null", 0), ("none", 0)])
def test_no_limit_must_be_spelled_out(run, rate, exit_code):
    text = f"api:\n by: user\n rate: 1/day\n rates:\n  user:bob: {rate}\n"
    assert run("limit", "apply", "-", "--dry-run", stdin=text.encode()).exit_code == exit_code
