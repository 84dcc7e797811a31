"""Experiments of the cluster, evaluated in a program."""

import asyncio
import threading
import time
from uuid import UUID

import pytest

from kvstore.apps import AsyncExperiments, Experiments
from kvstore.client import AsyncClient, Client, Denied, InvalidArgument, Unavailable
from tests.support.live_cluster import LiveCluster, problem
from tests.support.processes import until
from tests.unit.apps.file_writes import wait_for_files

ALL_NEW = {"variants": {"old": 0, "new": {"weight": 1, "value": 7}}, "target": {"country": {"eq": "de"}}}


@pytest.fixture
def cluster():
    with LiveCluster() as made:
        yield made


@pytest.fixture
def kv(cluster):
    with Client(*cluster.endpoints) as client:
        yield client


def write(kv, name, document):
    kv.fetch("PUT", f"/v1/experiments/{name}", document)


def test_ready_does_not_wait_for_a_closed_client(kv):
    experiments = Experiments(kv)
    kv.close()
    with pytest.raises(Unavailable):
        experiments.ready("1h")


def test_it_follows_what_the_cluster_has(kv):
    write(kv, "button", ALL_NEW)
    with Experiments(kv) as experiments:
        assert experiments.variant("button", user="ann", country="de") == ("new", 7, "split")
        assert experiments.variant("button", user="ann") == ("old", "old", "target")
        assert experiments.variant("page", user="ann") == ("", None, "unknown")
        write(kv, "page", ALL_NEW | {"traffic": 0})
        until(lambda: experiments.variant("page", user="ann", country="de") == ("old", "old", "traffic"))
        kv.fetch("DELETE", "/v1/experiments/page")
        until(lambda: experiments.variant("page", user="ann").reason == "unknown")


async def test_the_same_for_asyncio(cluster, kv):
    write(kv, "button", ALL_NEW)
    async with AsyncClient(*cluster.endpoints) as client:
        early = AsyncExperiments(client)
        with pytest.raises(Unavailable, match="`await ready\\(\\)` first"):
            early.variant("button", user="ann")
        async with AsyncExperiments(client) as experiments:
            assert experiments.variant("button", user="ann", country="de").name == "new"
            kv.fetch("DELETE", "/v1/experiments/button")
            async with asyncio.timeout(10):
                while experiments.variant("button", user="ann", country="de").name == "new":
                    await asyncio.sleep(0.002)


def test_exposures_are_reported_for_participants(kv):
    write(kv, "button", ALL_NEW)
    reported = []
    with Experiments(kv, on_exposure=reported.append) as experiments:
        for country in ("de", "fr"):
            experiments.variant("button", user="ann", country=country)
    assert reported == [("button", "ann", ("new", 7, "split"))]


@pytest.mark.parametrize("bad", [b"{", b"\xff", b'{"variants": 7}', b'{"variants": {"a": 1}, "later": 1}'])
def test_a_document_that_cannot_be_read_leaves_the_experiment_as_it_was(cluster, kv, caplog, bad):
    write(kv, "button", ALL_NEW)
    with Experiments(kv) as experiments:
        experiments.ready()
        cluster.fill({b"_experiments/button": bad})
        until(lambda: "experiment button cannot be read" in caplog.text)
        assert experiments.variant("button", user="ann", country="de").name == "new"


def test_without_a_store_it_says_so(cluster):
    cluster.cuts_watch = lambda _: True
    cluster.before = lambda seen: time.sleep(0.5)
    reported = "the experiments could not be read in time"
    with Client(*cluster.endpoints, timeout=0.1) as kv, pytest.raises(Unavailable, match=reported):
        Experiments(kv).ready(timeout=0.1)


@pytest.mark.parametrize(("user", "error"), [("", InvalidArgument), (7.5, TypeError)])
def test_values_that_are_no_user(kv, user, error):
    with Experiments(kv) as experiments, pytest.raises(error, match="^user must"):
        experiments.variant("button", user=user)


def test_each_user_gets_a_value_of_their_own(kv):
    write(kv, "page", {"variants": {"a": {"weight": 1, "value": {"tags": ["new"]}}}})
    with Experiments(kv, on_exposure=lambda exposure: exposure.variant.value.clear()) as experiments:
        experiments.variant("page", user="ann").value.setdefault("tags", []).append("ann")
        assert experiments.variant("page", user="bob").value == {"tags": ["new"]}


def test_an_async_callback_is_refused_where_nobody_would_run_it(kv):
    async def record(exposure): ...

    write(kv, "button", ALL_NEW)
    with pytest.raises(TypeError, match="on_exposure is an `async def`"):
        Experiments(kv, on_exposure=record)
    with Experiments(kv, on_exposure=lambda each: record(each)) as experiments:  # noqa: SIM117
        with pytest.raises(TypeError, match="on_exposure returned a coroutine"):
            experiments.variant("button", user="ann", country="de")


async def test_an_async_callback_is_run_and_its_failure_is_logged(cluster, kv, caplog):
    write(kv, "button", ALL_NEW)
    users = []

    async def record(exposure):
        await asyncio.sleep(0)
        users.append(exposure.user)
        if exposure.user == "ann":
            raise OSError("no analytics")

    async with (
        AsyncClient(*cluster.endpoints) as client,
        AsyncExperiments(client, on_exposure=record) as made,
    ):
        made.variant("button", user="ann", country="de")
        await asyncio.to_thread(made.variant, "button", user="bob", country="de")
    assert users == ["ann", "bob"]
    assert "no analytics" in caplog.text


def test_experiments_whose_event_loop_has_ended_do_not_freeze(cluster):
    experiments = AsyncExperiments(AsyncClient(*cluster.endpoints))
    asyncio.run(experiments.ready())
    with pytest.raises(RuntimeError, match="event loop that followed the store's changes has ended"):
        experiments.variant("button", user="ann")
    with pytest.raises(RuntimeError, match="belongs to the event loop of its first call"):
        asyncio.run(experiments.ready())


@pytest.mark.slow
async def test_a_missing_grant_is_named_until_it_is_given(cluster, kv, caplog):
    write(kv, "button", ALL_NEW)
    cluster.before = lambda seen: problem(403, "denied", detail="no grant for _experiments/")
    async with AsyncClient(*cluster.endpoints) as client:
        with pytest.raises(Denied, match="no grant for"):
            async with AsyncExperiments(client):
                pass
    with Experiments(kv) as experiments:
        with pytest.raises(Denied, match="no grant for"):
            experiments.variant("button", user="ann")
        assert "cannot be followed: no grant for" in caplog.text
        cluster.before = lambda seen: None
        until(lambda: experiments._copy.is_current)
        assert experiments.variant("button", user="ann").name == "old"


# ---- flags ---------------------------------------------------------------------------------------


def test_a_flag_follows_its_switch(kv):
    write(kv, "f", {"enabled": True})
    with Experiments(kv, wait=60) as flags:
        assert flags.is_enabled("f") is flags.is_enabled("f", user="ann") is True
        write(kv, "f", {"enabled": False})
        until(lambda: flags.is_enabled("f", default=True) is False)


def test_the_default_stands_in_where_a_flag_has_no_answer(kv, caplog):
    write(kv, "rollout", {"enabled": True, "traffic": "50%"})
    write(kv, "sizes", ALL_NEW)
    write(kv, "stopped", ALL_NEW | {"enabled": False})
    reported = []
    with Experiments(kv, on_exposure=reported.append, wait=60) as flags:
        for default in (True, False):
            assert flags.is_enabled("none", default=default) is default
            assert flags.is_enabled("rollout", default=default) is default
            assert flags.is_enabled("sizes", "ann", default=default, country="de") is default
            assert flags.is_enabled("stopped", "ann", default=default) is False
    assert caplog.text.count("sizes has a value that is not true or false") == 1
    assert not reported


def test_on_request_an_exposure_is_reported_once_for_a_user_and_revision(kv):
    write(kv, "f", {"enabled": True})
    users = []
    with Experiments(kv, on_exposure=lambda each: users.append(each.user), exposure_once=True) as flags:
        flags.ready()
        for user in ("ann", "bob", "ann", None):
            flags.is_enabled("f", user)
        assert users == ["ann", "bob"]
        write(kv, "f", {"enabled": True, "force": {"off": ["eve"]}})
        until(lambda: not flags.is_enabled("f", "eve"))
        users.clear()
        assert flags.variant("f", "ann") == flags.variant("f", "ann")
        assert users == ["ann"]


def test_a_failing_callback_fails_no_evaluation(kv, caplog):
    write(kv, "f", {"enabled": True})
    with Experiments(kv, on_exposure=lambda each: 1 / 0, exposure_once=True) as flags:
        assert flags.variant("f", "ann").value
        assert flags.is_enabled("f", "ann")
    assert caplog.text.count("on_exposure has failed") == 2


# ---- a start during an outage --------------------------------------------------------------------

NOWHERE = "127.0.0.1:1"
FOREVER = 3600
"""A test that waited this long would time out."""


async def test_a_start_during_an_outage_goes_by_the_file(kv, tmp_path):
    write(kv, "f", {"enabled": True, "force": {"off": ["bob"]}})
    options = {"file": tmp_path / "flags", "wait": FOREVER}
    with Experiments(kv, **options) as flags:
        flags.ready()
    wait_for_files()
    with Client(NOWHERE) as down, Experiments(down, **options) as flags:
        assert (flags.is_enabled("f"), flags.variant("f", "bob").name) == (True, "off")
    async with AsyncClient(NOWHERE) as down, AsyncExperiments(down, **options) as flags:
        assert (flags.is_enabled("f"), flags.variant("f", "bob").name) == (True, "off")
    write(kv, "f", {"enabled": False})
    with Experiments(kv, **options) as flags:
        assert not flags.is_enabled("f")
    wait_for_files()


async def test_without_any_experiments_the_callers_choice_applies_at_once(tmp_path, caplog):
    with Client(NOWHERE, timeout=FOREVER) as down:
        flags = Experiments(down, wait=FOREVER)
        assert (flags.is_enabled("f", default=True), flags.is_enabled("f")) == (True, False)
        assert caplog.text.count("the defaults apply") == 1
        assert Experiments(down, on_outage="default", wait=FOREVER).variant("f") == ("", None, "unavailable")
        with pytest.raises(Unavailable):
            Experiments(down, file=tmp_path / "none", wait=FOREVER).variant("f")
        with pytest.raises(Unavailable):
            Experiments(down, wait=FOREVER).ready()
        with pytest.raises(InvalidArgument, match='on_outage must be "raise" or "default"'):
            Experiments(down, on_outage="allow")
    async with AsyncClient(NOWHERE, timeout=FOREVER) as down:
        with pytest.raises(Unavailable, match=r"`await ready\(\)` first"):
            AsyncExperiments(down).is_enabled("f", default=True)
        async with AsyncExperiments(down, on_outage="default", wait=FOREVER) as flags:
            assert (flags.is_enabled("f", default=True), flags.variant("f").reason) == (True, "unavailable")


def test_nodes_that_hang_delay_only_the_first_call_and_are_followed_later(cluster, kv):
    write(kv, "f", {"enabled": True})
    is_back = threading.Event()
    cluster.before = lambda seen: is_back.wait(60) and None
    with Experiments(kv, wait=0.05) as flags:
        try:
            assert not any(flags.is_enabled("f") for _ in range(10_000))
        finally:
            is_back.set()
        until(lambda: flags.is_enabled("f"))


def test_integers_and_uuids_are_users_by_their_text(kv):
    write(kv, "co", {"enabled": True, "traffic": 0, "force": {"on": [7, str(UUID(int=1))]}})
    with Experiments(kv) as flags:
        flags.ready()
        assert [flags.is_enabled("co", each) for each in (7, UUID(int=1), 0)] == [True, True, False]
        assert flags.variant("co", 7).reason == "forced"
        with pytest.raises(TypeError, match="not bool"):
            flags.is_enabled("co", True)
        for evaluate in (flags.is_enabled, flags.variant):
            with pytest.raises(TypeError, match="attributes are keyword arguments"):
                evaluate("co", 7, attributes={"plan": "pro"})
