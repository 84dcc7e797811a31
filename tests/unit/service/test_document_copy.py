"""Copies of documents, over real replicas: used only when complete, kept up to date, and never rolled
back."""

from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.base.runtime.promises import Promise, spawn
from kvstore.errors import NotReady
from kvstore.node.watch import Watches
from kvstore.service.documents.copy import Document, DocumentCopy
from kvstore.store import StoreLimits, commands
from kvstore.types import NodeId
from tests.support.host_group import N1, N2, HostGroup
from tests.unit.service.number_documents import KIND, PREFIX


@pytest.fixture
def group() -> HostGroup:
    group = HostGroup()
    group.lead(N1)
    return group


def write(group: HostGroup, op: commands.Op) -> int:
    revision: int = group.write(N1, op).wait().result.results[0][1]
    return revision


def put(group: HostGroup, name: str, value: str) -> int:
    return write(group, commands.put(PREFIX + name.encode(), value.encode()))


def copy_at(
    group: HostGroup, name: NodeId, **options: Any
) -> tuple[DocumentCopy, list[tuple[bytes, bytes | None]]]:
    node, changes = group[name], []
    watches = Watches(node.router, node.host.on_applied, node.runtime, 1000)  # type: ignore[arg-type]
    copy = DocumentCopy(KIND._replace(**options), node.router, watches, node.runtime)
    copy.on_change.append(lambda name: changes.append((name.encode(), copy.active.get(name))))
    return copy, changes


def ask(group: HostGroup, documents: DocumentCopy, timeout_s: float = 2.0) -> Promise[None]:
    return spawn(documents.until_complete(group.world.now + timeout_s))


@pytest.mark.parametrize("name", [N1, N2, NodeId("n4")])
def test_a_copy_has_what_was_there_and_hears_of_changes_within_a_second(name: NodeId) -> None:
    group = HostGroup(nodes=4, holders=3)
    group.lead(N1)
    put(group, "a", "1")
    write(group, commands.put(b"other", b"x"))
    documents, changes = copy_at(group, name)
    assert not documents.is_complete
    asked = ask(group, documents)
    group.run(0.5)
    assert asked.is_done
    assert documents.is_complete
    assert changes == [(b"a", b"1")]
    put(group, "a", "2")
    put(group, "b", "1")
    write(group, commands.delete(PREFIX + b"b"))
    group.run(1.0)
    assert changes[1:] == [(b"a", b"2"), (b"b", b"1"), (b"b", None)]


def test_without_a_leader_a_copy_is_not_complete(group: HostGroup) -> None:
    documents, _ = copy_at(group, N2)
    group[N1].stop()
    group.part(N2)
    asked = ask(group, documents)
    group.run(2.1)
    assert isinstance(asked.error, NotReady)


@pytest.mark.slow
def test_a_copy_that_hears_nothing_more_is_not_complete_until_it_does(group: HostGroup) -> None:
    documents, _ = copy_at(group, N2)
    ask(group, documents)
    group.run(0.5)
    group.part(N2)
    group.run(20.0)
    assert not documents.is_complete
    asked = ask(group, documents, timeout_s=5.0)
    group.network.cut.clear()
    group.run(3.0)
    assert asked.is_done
    assert asked.error is None


def test_what_this_node_wrote_counts_at_once_and_is_reported_once(group: HostGroup) -> None:
    documents, changes = copy_at(group, N2)
    ask(group, documents)
    group.run(0.5)
    revision = put(group, "a", "2")
    documents.put(b"a", Document(b"2", revision))
    documents.put(b"a", Document(b"1", revision - 1))
    group.run(1.0)
    assert changes == [(b"a", b"2")]
    documents.delete(b"a", write(group, commands.delete(PREFIX + b"a")))
    documents.put(b"a", Document(b"2", revision))
    group.run(1.0)
    assert changes[1:] == [(b"a", None)]


def test_a_copy_that_was_cut_off_for_too_long_is_made_anew(group: HostGroup) -> None:
    write(group, commands.set_limits(StoreLimits(history_revisions=2)))
    documents, _ = copy_at(group, N2)
    put(group, "old", "1")
    ask(group, documents)
    group.run(0.5)
    part: Any = next(iter(documents._watches.feeds[0].live.interests.subscriptions))
    part.feed.leave(part)
    write(group, commands.delete(PREFIX + b"old"))
    for number in range(9):
        put(group, "new", str(number))
    group.run(0.3)
    part.feed.join(part)
    group.run(1.0)
    assert {name: each.value for name, each in documents.stored.items()} == {b"new": b"8"}
    assert documents.is_complete


def test_large_documents_are_parsed_in_a_thread_and_only_the_newest_comes_into_force(
    group: HostGroup,
) -> None:
    large = "0" * 1998
    for name in "abc":
        put(group, name, f'"{large}"')
    node, jobs, changes = group[N1], [], []
    watches = Watches(node.router, node.host.on_applied, node.runtime, 1000)  # type: ignore[arg-type]
    runtime: Any = SimpleNamespace(
        now=node.runtime.now,
        call_soon=node.runtime.call_soon,
        call_later=node.runtime.call_later,
        in_thread=lambda work, done, thread: jobs.append(lambda: done(work(), None)),
    )
    kind = KIND._replace(load=lambda name, text, revision: len(text) + 2, loads_at_once=False)
    documents = DocumentCopy(kind, node.router, watches, runtime)
    documents.on_change.append(lambda name: changes.append((name.encode(), documents.active.get(name))))
    asked = ask(group, documents, 10.0)
    group.run(0.5)
    put(group, "a", f'"{large}0"')
    write(group, commands.delete(PREFIX + b"b"))
    group.run(0.5)
    while jobs:
        assert not asked.is_done
        jobs.pop()()
    group.run(0.1)
    assert changes == [(b"b", None), (b"c", 2000), (b"a", 2001)]
    assert documents.is_complete


@pytest.mark.parametrize("loads_at_once", [False, True])
@pytest.mark.parametrize(("keeps", "active"), [(False, {}), (True, {"a": b"1"})])
def test_an_unreadable_version_drops_a_document_unless_its_kind_keeps_the_last_one(
    group: HostGroup, keeps: bool, active: dict[str, bytes], loads_at_once: bool
) -> None:
    documents, _ = copy_at(group, N1, keeps_last_readable=keeps, loads_at_once=loads_at_once)
    put(group, "a", "1")
    ask(group, documents)
    group.run(0.5)
    put(group, "a", "not JSON")
    group.run(0.5)
    assert documents.active == active
    write(group, commands.delete(PREFIX + b"a"))
    group.run(0.5)
    assert documents.active == {}


def test_a_users_key_whose_name_no_document_can_have_is_left_out(group: HostGroup) -> None:
    put(group, "listed/1", "1")
    documents, changes = copy_at(group, N2)
    ask(group, documents)
    group.run(0.5)
    put(group, "followed/1", "1")
    put(group, "a", "1")
    group.run(1.0)
    assert ([*documents.stored], changes) == ([b"a"], [(b"a", b"1")])
