"""Clients of transactions: transfers between accounts on several shards, and appends to several lists.

No transfer changes the sum of all accounts, so every snapshot must show that sum. Single reads and writes of
the same keys run concurrently and meet the transactions' locks.

Most reads have no identity, and so stay out of the log. Some appends have no else-branch, and so can be
refuted outside the log. Some wait for a turn at any node, and some of those never come back.
"""

from functools import partial
from random import Random
from typing import Any

import msgspec

from chaos.history import History, Operation, Outcome
from kvstore.base.http.messages import Response
from tests.sim.clients.caller import Ask, Attempt, Caller, parse
from tests.sim.clients.key_clients import RESULT_FIELDS
from tests.sim.world.cluster import SimCluster
from tests.support.packed_queries import ask_packed

_JSON = {"Content-Type": "application/json"}


PATIENT_S = 4.5
"""Long enough for an answer to a prepare that is sent for the third time."""
PATIENT_TRANSFERS = 0.8
UNIDENTIFIED_READS = 0.7
TURN_WAIT_MS = 200
"""So short that one request waits it out, and the answer is never `waiting`."""
UNKNOWN_MAX = 6
"""Maximum transfers of unknown outcome per set of accounts: each doubles the checker's search space."""


class Accounts:
    """The current set of accounts. After too many unknown outcomes, all clients switch to a new set."""

    def __init__(self, count: int, prefix: str = "account") -> None:
        self._count = count
        self._prefix = prefix
        self._sets = 0
        self._unknown = 0
        self.renew()

    def renew(self) -> None:
        self._sets += 1
        self._unknown = 0
        self.names = [f"{self._prefix}{self._sets}-{number}" for number in range(self._count)]

    def doubt(self, name: str) -> None:
        """Count a transfer of unknown outcome from the account `name`."""
        self._unknown += name in self.names
        if self._unknown >= UNKNOWN_MAX:
            self.renew()

    def all_sets(self) -> list[list[str]]:
        return [
            [f"{self._prefix}{which}-{number}" for number in range(self._count)]
            for which in range(1, self._sets + 1)
        ]


class TxnClient(Caller):
    def __init__(
        self,
        cluster: SimCluster,
        number: int,
        history: History,
        rng: Random,
        accounts: Accounts,
        lists: list[str],
    ) -> None:
        super().__init__(cluster, number, rng)
        self.history = history
        self.accounts = accounts
        self.lists = lists
        self.element = 0
        self.loyalty = 0.3
        self.wrong_sums: list[str] = []
        self.checks_final_state = False
        """Whether this client also checks the final state of the cluster."""

    def ask_next(self) -> None:
        draw = self.rng.random()
        if draw < (PATIENT_TRANSFERS if self._is_patient() else 0.4):
            self._transfer()
        elif self.world.now < self.cluster.singly_until:
            self._single("get", self.rng.choice(self.accounts.names), None)
        elif draw < 0.55:
            self._txn([], [_step("get", account) for account in self.accounts.names], self._check_sum)
        elif draw < 0.65:
            self._single("get", self.rng.choice(self.accounts.names + self.lists), None)
        elif draw < 0.75:
            self.element += 1
            argument = {"value": f"{self.number}-{self.element}"}
            self._single("put", self.rng.choice(self.lists), argument)
        elif draw < 0.92:
            self._txn([], [_step("get", name) for name in self.lists], self._append)
        else:
            self._append_in_turn()

    def _is_patient(self) -> bool:
        return self.world.now < self.cluster.patient_until

    def timeout_s(self) -> float:
        return max(self.attempt_s, PATIENT_S) if self._is_patient() else self.attempt_s

    # ---- operations ------------------------------------------------------------------------------

    def _transfer(self) -> None:
        count = self.rng.choice((2, 2, 2, 3))
        source, *targets = self.rng.sample(self.accounts.names, count)
        steps = [_step("incr", target, {"by": 1}) for target in targets]
        self._txn([], [_step("incr", source, {"by": -len(targets)}), *steps], lambda results: self.finished())

    def _check_sum(self, results: list[Any]) -> None:
        total = sum(int(item["value"]) for item in results if item is not None)
        if total != 0:
            self.wrong_sums.append(f"a snapshot shows half a transfer: the accounts sum up to {total}")
        self.finished()

    def _append_in_turn(self) -> None:
        turn = {"id": f"{self.rng.getrandbits(64):x}", "keys": [name.encode() for name in self.lists]}
        abandons = self.rng.random() < 0.2
        self.cluster.states["turn abandoned"] += abandons
        answered = (lambda seen: self.finished()) if abandons else partial(self._append, turn=turn)
        gets = [_step("get", name) for name in self.lists]
        self._txn([], gets, answered, turn=turn | {"wait_ms": TURN_WAIT_MS})

    def _append(self, seen: list[Any], turn: dict[str, Any] | None = None) -> None:
        """Append to all lists if none has changed since the read. Some appends note a conflict in the first
        list, some come late, and some only read."""
        self.element += 1
        element = f"{self.number}-{self.element}"
        compares = []
        for name, item in zip(self.lists, seen, strict=True):
            if item is None or self.rng.random() < 0.5:
                compares.append({"key": name, "field": "revision", "eq": item["revision"] if item else 0})
            else:
                compares.append({"key": name, "field": "value", "eq": item["value"]})
        then = []
        for name, item in zip(self.lists, seen, strict=True):
            old = item["value"] if item else ""
            then.append(_step("put", name, {"value": f"{old[-40:]},{element}"}))
        otherwise = [_step("put", self.lists[0], {"value": f"late {element}"})]
        draw, late_s = self.rng.random(), self.rng.choice((0.0, 0.0, 0.3))
        if draw < 0.15:
            then = [_step("get", self.lists[0])]
        send = partial(self._txn, compares, then, lambda results: self.finished(), turn=turn)
        self.world.after(late_s, send, otherwise if draw > 0.6 else None)

    # ---- requests --------------------------------------------------------------------------------

    def _txn(
        self,
        compares: list[Any],
        then: list[Any],
        answered: Any,
        otherwise: list[Any] | None = None,
        *,
        turn: dict[str, Any] | None = None,
    ) -> None:
        argument = {"if": compares, "then": then, "else": otherwise or []}
        operation = self.history.invoke(self.number, "txn", "", argument, self.world.now)
        body = {
            "if": [{"key": each["key"], each["field"]: {"eq": each["eq"]}} for each in compares],
            "then": [_op(step) for step in then],
            "else": [_op(step) for step in otherwise or []],
            **({"turn": turn} if turn else {}),
        }
        is_pure = all(step["kind"] == "get" for step in (*then, *(otherwise or ())))
        only_reads = is_pure and (turn is not None or self.rng.random() < UNIDENTIFIED_READS)

        def done(outcome: Outcome, response: Response | None) -> None:
            operation.node = attempt.node
            if response is None or response.status == 409:
                self._refused(operation, outcome, response, attempt)
                return
            assert response.status == 200, f"{response.status} {response.body!r}"
            content = parse(response.body)
            steps = then if content["succeeded"] else otherwise or []
            results = [_result(step, each) for step, each in zip(steps, content["results"], strict=True)]
            result = {"succeeded": content["succeeded"], "results": results}
            self.history.complete(operation, "ok", self.world.now, result)
            if len(content["revisions"]) > 1:
                self.cluster.states["transaction over shards"] += 1
            answered(results)

        attempt = Attempt(
            self, Ask("POST", "/v1/txn", _JSON, msgspec.json.encode(body)), done, only_reads=only_reads
        )
        attempt.send()

    def _single(self, kind: str, key: str, argument: dict[str, Any] | None) -> None:
        operation = self.history.invoke(self.number, kind, key, argument, self.world.now)

        def done(outcome: Outcome, response: Response | None) -> None:
            operation.node = attempt.node
            if response is None or response.status == 409:
                self._refused(operation, outcome, response, attempt)
                return
            result: dict[str, Any] | None = None
            if kind == "put":
                content = parse(response.body)
                result = {name: content[name] for name in RESULT_FIELDS[kind]}
            elif response.status == 200:
                result = {"value": response.body.decode(), "revision": int(response.headers["KV-Revision"])}
            self.history.complete(operation, "ok", self.world.now, result)
            self.finished()

        path = f"/v1/kv/{key}"
        ask = Ask("GET", path, {}) if argument is None else Ask("PUT", path, {}, argument["value"].encode())
        attempt = Attempt(self, ask, done)
        attempt.send()

    def _refused(
        self, operation: Operation, outcome: Outcome, response: Response | None, attempt: Attempt
    ) -> None:
        """Record a failure. A conflict proves only that this attempt had no effect, not earlier attempts."""
        if response is not None:
            assert parse(response.body)["code"] == "conflict", response
            self.cluster.states["conflict with a transaction"] += 1
            outcome = "unknown" if attempt.was_unknown else "refused"
        self.history.complete(operation, outcome, self.world.now)
        if operation.kind == "txn" and outcome == "unknown" and operation.argument["then"]:
            self.accounts.doubt(operation.argument["then"][0]["key"])
        self.disappointed()
        self.finished()

    # ---- the verdict -----------------------------------------------------------------------------

    def check(self) -> list[str]:
        return self.wrong_sums + (self._left_behind() + self._wrong_ends() if self.checks_final_state else [])

    def _wrong_ends(self) -> list[str]:
        """Check that every set of accounts has its original sum in the end, including retired sets."""
        found = []
        for names in self.accounts.all_sets():
            total = 0
            for name in names:
                shard = self.cluster.shard_of(name)
                leader = self.cluster.leader_of(shard)
                if leader is None:
                    return found
                item = ask_packed(leader.node.host.replicas[shard].machine, ["get", name.encode(), None])
                total += 0 if item is None else int(item[0])
            if total != 0:
                found.append(f"half a transfer is left: {names} sum up to {total}")
        return found

    def _left_behind(self) -> list[str]:
        """Find transactions that are still open after healing and a rest."""
        found = []
        for name, process in self.cluster.processes.items():
            for replica in process.replicas():
                intents = replica.machine.intents
                if intents.locks or intents.pending:
                    open_ones = f"{len(intents.pending)} transactions, {len(intents.locks)} keys"
                    found.append(f"{name} still holds {open_ones} of shard {replica.shard}")
        return found


def _step(kind: str, key: str, argument: dict[str, Any] | None = None) -> dict[str, Any]:
    return {"kind": kind, "key": key, "argument": argument}


def _op(step: dict[str, Any]) -> dict[str, Any]:
    return {"op": step["kind"], "key": step["key"], **(step["argument"] or {})}


def _result(step: dict[str, Any], result: dict[str, Any]) -> dict[str, Any] | None:
    if step["kind"] == "get":
        return {name: result[name] for name in ("value", "revision")} if result["status"] == 200 else None
    return {name: result[name] for name in RESULT_FIELDS[step["kind"]]}
