"""Hooks that make the nodes of a `LiveCluster` answer as the first release did."""

from __future__ import annotations

import msgpack

from tests.support.live_cluster import Answer, Seen, problem


def refuse_newer_requests(seen: Seen) -> Answer | None:
    """A `before` hook. The first release has no shared requests, and does not count in slices."""
    if seen.target == "/v1/requests":
        return problem(404, "not-found")
    if "count_only=1" in seen.target and "cursor=" in seen.target:
        return problem(400, "invalid-argument", detail="the cursor is not one this service gave out")
    return None


def omit_ttls(seen: Seen) -> Answer | None:
    """An `after` hook. In the first release, the results of a batch have no time to live."""
    if seen.target != "/v1/batch" or "msgpack" not in seen.response.headers["Content-Type"]:
        return None
    content = msgpack.unpackb(seen.response.body)
    for result in content["results"]:
        result.pop("ttl_ms", None)
    return Answer(200, headers=dict(seen.response.headers), raw=msgpack.packb(content))
