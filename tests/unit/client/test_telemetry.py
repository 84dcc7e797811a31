"""Logs and spans say what the client does, and nothing about the data."""

# ruff: noqa: F811 - fixtures

import logging

import pytest

from kvstore.client import Client, Conflict
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import problem


def test_retries_and_failovers_are_logged_without_keys_values_or_tokens(cluster, caplog):
    (node,) = cluster.endpoints
    answers = iter([problem(503, "no-leader", detail="secret")])
    cluster.before = lambda seen: next(answers, None)
    caplog.set_level(logging.DEBUG, "kvstore.client")
    with Client("127.0.0.1:1", node, direct=False, token="secret", timeout=60) as kv:
        kv.put("secret", "secret")
    lines = [each.getMessage() for each in caplog.records if each.name == "kvstore.client"]
    assert lines == [
        f"PUT /v1/kv failed at 127.0.0.1:1 (not sent): failing over to {node}",
        f"PUT /v1/kv failed at {node} (no-leader): retrying there",
    ]


@pytest.mark.slow
def test_each_call_is_a_span_of_its_caller_without_keys_or_values(kv, monkeypatch):
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    from opentelemetry import trace
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider, exporter = sdk.TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    kv.put("secret", "before a provider is configured")
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    with pytest.raises(Conflict):
        kv.namespace("secret/").put("secret", "secret", if_revision=7)
    kv.transact(lambda t: t.put("secret", t.get("secret").value))
    with kv.batch() as batch:
        batch.get("secret")
    list(kv.scan())
    queue = kv.queue("secret")
    queue.length(), queue.info(), queue.delete()
    put, get, commit, transact, *_ = spans = exporter.get_finished_spans()
    assert [each.name.split()[1] for each in spans] == [
        *("put", "get", "commit", "transact", "batch", "scan"),
        *("queue.length", "queue.info", "queue.delete"),
    ]
    assert (put.attributes["error.type"], put.status.is_ok, get.status.is_ok) == ("Conflict", False, True)
    assert commit.parent.span_id == transact.context.span_id
    assert not any("secret" in each.to_json() for each in spans)
