"""A lease gives its owner no more rights than the owner's grants, on the HTTP API and on the etcd port."""

import json
from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import spawn
from kvstore.errors import Denied, LeaseNotFound
from kvstore.rules.access import tokens
from kvstore.service.lease_grants import LeaseGrants
from kvstore.store.etcd import tree
from kvstore.store.kv.ops import Put
from kvstore.store.leases import queries
from tests.sim.clients.access_clients import bearer, hashes
from tests.sim.stages.script import N1, Script
from tests.support.service_calls import promised

TOKENS = {name: tokens.make(name, b"\x01", b"s" * 20) for name in ("root", "ann", "amy", "bob")}
IN_FORCE_S = 1.0
ANNS_KEYS = [b"ann/%d" % number for number in range(8)]


class Context:
    shard = timeout_s = identity = epoch = None
    wants_redirect = has_left = False

    def __init__(self, backend, user):
        self.credentials = (f"Bearer {TOKENS[user]}", "", "10.9.9.9")
        self.caller = backend.access.authenticate_locally(self.credentials)
        self.started_s = backend.runtime.now()
        self.deadline = self.started_s + 5


class Users:
    """ann and amy have the role `ann`, for the keys below ann/. bob has those below bob/."""

    def __init__(self):
        self.script = Script(nodes=1, shards=4)
        self.script.start()
        self.script.cluster.headers = bearer(TOKENS["root"])
        self.service = self.script.process(N1).api.service
        self.etcd = self.script.process(N1).etcd.service
        self.set("/v1/auth", mode="on", admin={"name": "root", "tokens": hashes(TOKENS["root"])})
        for role in ("ann", "bob"):
            self.allow(role, f"{role}/")
        for user, role in (("ann", "ann"), ("amy", "ann"), ("bob", "bob")):
            self.set(f"/v1/users/{user}", roles=[role], tokens=hashes(TOKENS[user]))

    def set(self, target, **content):
        body, headers = json.dumps(content).encode(), {"Content-Type": "application/json"}
        assert self.script.ask(N1, "PUT", target, body, headers).status == 200
        self.script.run(IN_FORCE_S)

    def allow(self, role, *prefixes):
        kinds = ("read", "write", "etcd-read", "etcd-write")
        self.set(f"/v1/roles/{role}", grants=[f"{kind} {prefix}" for kind in kinds for prefix in prefixes])

    def by(self, user):
        return Context(self.service.backend, user)

    def do(self, work):
        """The result of a coroutine, or its error."""
        done = spawn(work)
        self.script.run_until(lambda: done.is_done, 6.0, "an answer")
        return done.error or done.result()


class Http(Users):
    async def grant(self, user):
        await self.service.leases.grant(self.by(user), 60_000, b"7")

    async def put(self, user, key):
        written = await promised(self.service.keys.write_then, self.by(user), Put(key, b"", {"lease": b"7"}))
        assert not isinstance(written.outcome, Exception)

    async def renew(self, user):
        await self.service.leases.renew(self.by(user), b"7")

    async def revoke(self, user):
        await self.service.leases.revoke(self.by(user), b"7")

    async def keys(self, user):
        return (await self.service.leases.get(self.by(user), b"7")).keys


class Etcd(Users):
    async def grant(self, user):
        await self.etcd.leases.grant(self.by(user), 60, 7)

    async def put(self, user, key):
        await self.etcd.keys.run(self.by(user), tree.Put(key, b"", 7))

    async def renew(self, user):
        [lease] = await self.etcd.leases.keep_alive(self.by(user), [7])
        if isinstance(lease, Denied):
            raise lease
        if not lease.ttl_s:
            raise LeaseNotFound("its TTL is 0")

    async def revoke(self, user):
        await self.etcd.leases.revoke(self.by(user), 7)

    async def keys(self, user):
        return (await self.etcd.leases.get(self.by(user), 7, with_keys=True)).keys


PORTS = (Http, Etcd)


def with_anns_lease(port):
    users = port()
    assert users.do(users.grant("ann")) is None
    for key in ANNS_KEYS:
        assert users.do(users.put("ann", key)) is None
    return users


@pytest.mark.slow
def test_a_lease_with_a_key_outside_the_grants_is_not_renewed_or_revoked() -> None:
    for port in PORTS:
        users = with_anns_lease(port)
        assert users.do(users.renew("ann")) is None
        assert users.do(users.put("root", b"payroll")) is None
        for change in (users.renew, users.revoke):
            refusal = users.do(change("ann"))
            assert isinstance(refusal, Denied)
            assert "payroll" not in str(refusal)
        assert users.do(users.keys("root")) == [*ANNS_KEYS, b"payroll"]
        users.allow("ann", "ann/", "pay")
        assert (users.do(users.renew("ann")), users.do(users.revoke("ann"))) == (None, None)


@pytest.mark.slow
@pytest.mark.parametrize("port", PORTS)
def test_a_removed_grant_ends_the_renewals_also_after_a_split(port) -> None:
    users = with_anns_lease(port)
    users.script.split(8)
    assert users.do(users.renew("ann")) is None
    for lost in ANNS_KEYS:
        users.allow("ann", *(key.decode() for key in ANNS_KEYS if key != lost))
        assert isinstance(users.do(users.renew("ann")), Denied)


def test_a_lease_shows_no_key_outside_the_grants() -> None:
    http, etcd = map(with_anns_lease, PORTS)
    assert http.do(http.keys("ann")) == etcd.do(etcd.keys("ann")) == ANNS_KEYS
    assert http.do(http.put("root", b"payroll")) is etcd.do(etcd.put("root", b"payroll")) is None
    assert http.do(http.keys("ann")) == ANNS_KEYS
    assert isinstance(etcd.do(etcd.keys("ann")), Denied)


@pytest.mark.parametrize("port", PORTS)
def test_another_user_attaches_only_keys_that_the_owner_may_write(port) -> None:
    users = with_anns_lease(port)
    assert isinstance(users.do(users.put("bob", b"bob/plan")), Denied)
    assert users.do(users.put("amy", b"ann/amy")) is None
    assert users.do(users.renew("ann")) is None


def test_batches_and_transactions_attach_no_key_that_the_owner_may_not_write() -> None:
    users = with_anns_lease(Http)
    ops = [Put(b"bob/other", b""), Put(b"bob/plan", b"", {"lease": b"7"})]

    async def batch():
        await promised(users.service.batches.run_then, users.by("bob"), ops)

    assert isinstance(users.do(batch()), Denied)
    assert isinstance(users.do(users.service.txns.run(users.by("bob"), [], [], ops)), Denied)
    assert users.script.ask(N1, "GET", "/v1/kv/bob/other").status == 404


@pytest.mark.slow
def test_a_lease_that_is_granted_anew_after_the_check_is_not_touched() -> None:
    authorize_all = LeaseGrants.authorize_all
    for port in PORTS:
        users = port()

        async def then_regrant(grants, context, *args, users=users, **options):
            verdicts = await authorize_all(grants, context, *args, **options)
            if context.caller.name == "ann":
                await users.revoke("root")
                await users.grant("bob")
                await users.put("bob", b"bob/plan")
            return verdicts

        for use in (users.renew, users.revoke, users.keys):
            users.do(users.revoke("root"))
            assert users.do(users.grant("ann")) is None
            with patch.object(LeaseGrants, "authorize_all", then_regrant):
                answer = users.do(use("ann"))
            assert use == users.revoke or isinstance(answer, LeaseNotFound) or answer == []
            assert users.do(users.keys("bob")) == [b"bob/plan"]


@pytest.mark.slow
@pytest.mark.parametrize("port", PORTS)
def test_a_lease_without_an_owner_goes_to_a_user_who_may_write_its_keys(port) -> None:
    users = port()
    users.set("/v1/auth", mode="off")
    assert users.do(users.grant("ann")) is users.do(users.put("ann", b"ann/1")) is None
    users.set("/v1/auth", mode="on")
    assert isinstance(users.do(users.keys("bob")), Denied)
    assert isinstance(users.do(users.put("bob", b"bob/1")), Denied)
    assert users.do(users.renew("ann")) is None
    assert isinstance(users.do(users.renew("amy")), Denied)


@pytest.mark.slow
def test_many_leases_are_checked_in_several_queries(monkeypatch) -> None:
    monkeypatch.setattr(queries, "SEEKS_MAX", 3)
    users = Http()
    ids = [b"%d" % number for number in range(20)]

    async def renew_all():
        for lease_id in ids:
            await users.service.leases.grant(users.by("ann"), 60_000, lease_id)
            put = Put(
                b"%b/{one}%b" % (b"bob" if int(lease_id) % 3 else b"ann", lease_id), b"", {"lease": lease_id}
            )
            await promised(users.service.keys.write_then, users.by("root"), put)
        return await users.service.leases.renew_many(users.by("ann"), ids)

    assert [isinstance(each, Denied) for each in users.do(renew_all())] == [n % 3 > 0 for n in range(20)]
