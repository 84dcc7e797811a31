"""The routes of `/v1/limits/` for a `FakeCluster`, judged by the real algorithms. Without shards or a log."""

from __future__ import annotations

import json
import time
from typing import Any

import msgpack

from kvstore.errors import InvalidArgument
from kvstore.limiter.algorithms import Charge, evaluate_all, look, refund
from kvstore.limiter.allowance import allot
from kvstore.limiter.limit import RATE_MAX
from kvstore.limiter.matching import Rule, matches
from kvstore.limiter.policy import document_of, parse_own_limit, parse_policy
from kvstore.limiter.subject import caller
from tests.support.fake_cluster import Answer, FakeCluster, Seen, problem

WHO = ("user", "key", "ip", "endpoint", "tier")


class FakeLimits:
    """`limits = FakeLimits(cluster); limits.put("api", {"by": "user", "rate": "100/minute"})`"""

    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster
        self.rules: dict[str, Rule] = {}
        self.states: dict[tuple[str, str], bytes | None] = {}
        self.taken: dict[tuple[str, str], bytes | None] = {}
        self.verdicts: dict[tuple[str, str], Any] = {}
        self.clock_ms = lambda: int(time.monotonic() * 1000)
        self.charged = 0
        self.given_back = 0
        cluster.before = self.answer

    def put(self, name: str, document: dict[str, Any]) -> None:
        policy = parse_policy(document)
        with self.cluster.lock:
            content = self.cluster._put(f"_limits/{name}".encode(), json.dumps(document_of(policy)).encode())
            self.rules[name] = Rule(name, policy, content["revision"])

    def delete(self, name: str) -> None:
        with self.cluster.lock:
            self.cluster._delete(f"_limits/{name}".encode())
            del self.rules[name]

    @property
    def requests(self) -> list[Seen]:
        return self.cluster.requests("POST", "/v1/limits/")

    def answer(self, seen: Seen) -> Answer | None:
        if not seen.target.startswith("/v1/limits/"):
            return None
        body = msgpack.unpackb(seen.body)
        with self.cluster.lock:
            try:
                match seen.target:
                    case "/v1/limits/check":
                        return Answer(200, self._check_all(seen, body))
                    case "/v1/limits/peek":
                        return Answer(200, self._judge(body, is_charged=False))
                    case "/v1/limits/reset":
                        self.states.pop((body["name"], body["subject"]), None)
                        return Answer(200, {})
                    case "/v1/limits/allowances":
                        return Answer(200, self._take(body))
            except InvalidArgument as error:
                return problem(400, "invalid-argument", detail=error.detail)
        return None

    def _check_all(self, seen: Seen, body: dict[str, Any]) -> dict[str, Any]:
        identity = (seen.headers["kv-session"], seen.headers["kv-sequence"])
        if identity not in self.verdicts:
            self.verdicts[identity] = {"results": [self._check(each) for each in body["checks"]]}
        return self.verdicts[identity]

    def _check(self, check: dict[str, Any]) -> dict[str, Any]:
        try:
            return self._judge(check, is_charged=True)
        except InvalidArgument as error:
            return {"status": 400, "code": "invalid-argument", "detail": error.detail}

    def _judge(self, check: dict[str, Any], *, is_charged: bool) -> dict[str, Any]:
        found = [(each.policy, each.subject, each.limit) for each in self._matches(check)]
        for each in check.get("limits", ()):
            own = parse_own_limit(each)
            found.append((own.name, own.subject, own.limit))
        now_ms, cost = self.clock_ms(), check.get("cost", 1)
        for name, _, limit in found:
            if cost > limit.capacity:
                raise InvalidArgument(f"cost must be at most {limit.capacity}, which {name} admits")
        charges = [Charge(self.states.get((name, subject)), limit, cost) for name, subject, limit in found]
        is_allowed, judged = evaluate_all(charges, now_ms)
        if is_allowed and is_charged:
            self.charged += cost
            for (name, subject, _), (_, state) in zip(found, judged, strict=True):
                self.states[name, subject] = state
        if not is_charged:
            judged = [(look(charge, now_ms), None) for charge in charges]
        refused = [each for each, (verdict, _) in zip(found, judged, strict=True) if not verdict.allowed]
        return {
            "allowed": is_allowed,
            "policy": refused[0][0] if refused else found[0][0] if found else None,
            "retry_after_ms": max((verdict.retry_after_ms for verdict, _ in judged), default=0),
            "delay_ms": max((verdict.delay_ms for verdict, _ in judged), default=0),
            "at_ms": now_ms,
            "limits": [
                {
                    "policy": name,
                    "limit": limit.rate,
                    "remaining": verdict.remaining,
                    "reset_ms": verdict.reset_ms,
                    "period_ms": limit.period_ms,
                }
                | (
                    {"limit": None, "remaining": None, "count": RATE_MAX - verdict.remaining}
                    if limit.only_counts
                    else {}
                )
                for (name, _, limit), (verdict, _) in zip(found, judged, strict=True)
            ],
        }

    def _matches(self, check: dict[str, Any]) -> Any:
        return matches(self.rules.values(), caller(**{name: check.get(name) for name in WHO}))

    def _take(self, body: dict[str, Any]) -> dict[str, Any]:
        (match,) = [each for each in self._matches(body) if each.policy == body["policy"]]
        key, prefetch = (match.policy, match.subject), self.rules[match.policy].policy.prefetch
        if body["unused"]:
            self.given_back += body["unused"]
            self.states[key] = refund(
                self.states[key], self.clock_ms(), match.limit, body["unused"], body["at_ms"]
            )
        now_ms = self.clock_ms()
        found = allot(
            self.states.get(key), self.taken.get(key), now_ms, match.limit, prefetch, body["wanted"]
        )
        self.states[key], self.taken[key] = found.state, found.outstanding
        self.charged += found.granted
        return {"granted": found.granted, "ttl_ms": found.life_ms, "at_ms": now_ms}
