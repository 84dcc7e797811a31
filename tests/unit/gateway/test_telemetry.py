import json
import os
import select
from contextlib import suppress

import pytest

from kvstore.gateway.config.reading import parse
from kvstore.gateway.monitoring import access_log
from kvstore.gateway.monitoring.journal import RequestRecord
from kvstore.gateway.monitoring.metrics import GatewayMetrics
from kvstore.gateway.monitoring.openapi import document

ENTRY = RequestRecord(1.5, 0.0123, "id", "GET", "/a\n\udcff", 200, 7, "1.1.1.1", "/*", "b", "", "")


def test_each_request_is_one_line_of_json():
    reading, writing = os.pipe()
    log = access_log.AccessLog(writing)
    log.write([ENTRY, ENTRY._replace(status=404, code="no-route")])
    log.write([ENTRY._replace(would_refuse=("trial",))])
    log.close()
    os.close(writing)
    with open(reading, "rb") as pipe:
        lines = [json.loads(line) for line in pipe]
    assert [each["status"] for each in lines] == [200, 404, 200]
    assert lines[2]["would_refuse"] == ["trial"]
    assert lines[0] == {
        "time": "1970-01-01T00:00:01.500+00:00",
        "id": "id",
        "method": "GET",
        "path": "/a\n?",
        "status": 200,
        "ms": 12.3,
        "bytes": 7,
        "address": "1.1.1.1",
        "route": "/*",
        "backend": "b",
    }


def test_lines_that_nobody_takes_are_lost_and_counted(monkeypatch):
    monkeypatch.setattr(access_log, "WAITING_MAX", 10)
    reading, writing = os.pipe()
    log = access_log.AccessLog(writing)
    long = ENTRY._replace(path="/" * 100_000)
    log.write([long])  # more than a pipe holds: the writer waits
    log.write([ENTRY] * 15)
    lost_count = log.lost_count
    with open(reading, "rb") as pipe:
        assert len(pipe.readline()) > 100_000
        log.close()
        os.close(writing)
        assert len(pipe.readlines()) == 9
    assert lost_count == 6


@pytest.mark.parametrize("field", ["user", "address", "path"])
def test_text_that_is_not_unicode_costs_no_line(tmp_path, field):
    with open(tmp_path / "log", "wb") as file:
        log = access_log.AccessLog(file.fileno())
        with suppress(UnicodeError):
            log.write([ENTRY._replace(**{field: "ann \ud83d"})])
            log.write([ENTRY._replace(user="b\xe9a")])
            log.close()
    lines = [json.loads(line) for line in (tmp_path / "log").read_bytes().splitlines()]
    assert len(lines) == 2
    assert (lines[0][field], lines[1]["user"]) == ("ann ?", "b\xe9a")


@pytest.mark.slow
def test_lines_that_waited_for_the_writer_need_no_later_request():
    reading, writing = os.pipe()
    log = access_log.AccessLog(writing)
    log.write([ENTRY._replace(path="/" * 100_000)])
    log.write([ENTRY])
    with open(reading, "rb", buffering=0) as pipe:
        pipe.readline()
        is_written = bool(select.select([pipe], [], [], 10)[0])
        log.close()
        os.close(writing)
    assert is_written


def test_a_stalled_reader_does_not_hold_up_the_stop(caplog, monkeypatch):
    monkeypatch.setattr(access_log, "STALLED_S", 0.01)
    reading, writing = os.pipe()
    log = access_log.AccessLog(writing)
    log.write([ENTRY._replace(path="/" * 2_000_000)])
    log.close()
    assert "up to 1 lines of the access log are lost" in caplog.text
    with open(reading, "rb") as pipe:
        pipe.readline()
    os.close(writing)


def test_a_stop_waits_while_the_reader_takes_pieces_of_one_batch(caplog, monkeypatch):
    reading, writing = os.pipe()
    log = access_log.AccessLog(writing)
    join, lines = log._writer.join, []

    def read_a_little(_):
        lines.extend(pipe.readline() for _ in range(5))
        if len(lines) == 20:
            join()

    with open(reading, "rb") as pipe, open(writing, "wb"):
        monkeypatch.setattr(log._writer, "join", read_a_little)
        log.write([ENTRY._replace(path="/" * 2_000_000)] * 20)
        log.close()
    assert (len(lines), caplog.text) == (20, "")


def test_lines_that_cannot_be_written_are_counted_and_reported(caplog):
    reading, writing = os.pipe()
    os.close(reading)
    log = access_log.AccessLog(writing)
    log.write([ENTRY] * 3)
    log.close()
    os.close(writing)
    assert log.lost_count == 3
    assert "the access log cannot be written" in caplog.text


def test_made_up_methods_make_no_series():
    metrics = GatewayMetrics()
    metrics.count([ENTRY._replace(method=f"M{number}") for number in range(100)])
    text = metrics.exposition().decode()
    assert 'kvgateway_requests_total{code="200",method="other",problem="",route="/*"} 100.0' in text
    assert "M1" not in text


def test_description_names_routes_and_pages():
    config = """
backends: {b: {urls: ['http://b']}}
routes: [{match: "POST /x/*/y", backend: b, auth: none}, {match: "/z", backend: b}]
pages: {/home: {sections: {me: {backend: b, path: /me}}}}
"""
    paths = json.loads(document(parse(config, "gateway.yaml", {})))["paths"]
    assert {path: sorted(item) for path, item in paths.items()} == {
        "/home": ["get"],
        "/x/{part1}/y": ["post"],
        "/z": ["delete", "get", "patch", "post", "put"],
    }
    assert paths["/x/{part1}/y"]["post"]["security"] == []


@pytest.mark.parametrize("user", ["a\x7f", "a\x85\x9b2J\u2028\u202eb\u2066\u200f", "\\\x9b\udcff"])
def test_the_access_log_escapes_what_a_terminal_would_obey(user):
    line = access_log._encoded(
        [access_log.AccessEntry("", "", "GET", "/", 200, 0, 0, "", user=f"é{user}")]
    ).decode()
    assert line.removesuffix("\n").isprintable()
    assert json.loads(line)["user"] == f"é{user}".replace("\udcff", "?")
