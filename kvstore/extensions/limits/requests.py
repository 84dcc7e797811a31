"""The arguments of the operations on rate limits. The HTTP port decodes its bodies directly into them."""

from typing import Annotated, Any, Required, TypedDict

import msgspec
from msgspec import Meta

from kvstore.rules.limits.policy import ALGORITHM_ALIASES, ALGORITHMS


class Numbers(TypedDict, total=False):
    rate: Required[int | str | None]
    period: Annotated[str | float, Meta(description='second, minute, hour, day or like "10s".')]
    algorithm: Annotated[str, Meta(extra_json_schema={"enum": [*ALGORITHMS, *ALGORITHM_ALIASES]})]
    burst: int


class OwnLimit(Numbers, total=False):
    name: Required[str]
    subject: Required[str]
    revision: int


# These fields are `Any` so that the limiter's parsers validate them, with better errors than msgspec's.
type _OwnLimit = Annotated[Any, Meta(extra_json_schema=msgspec.json.schema(OwnLimit)["$defs"]["OwnLimit"])]
type _Subject = Annotated[Any, Meta(extra_json_schema=msgspec.json.schema(str | list[str] | None))]


class CallerFields(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Describes the sender of the request that is to be limited."""

    user: str | int | None = None
    key: str | None = None
    ip: str | None = None
    endpoint: str | None = None
    tier: str | None = None


class OneCheck(CallerFields, kw_only=True):
    """The caller and cost of a request. `limits` apply in addition to the stored policies."""

    cost: int = 1
    limits: list[_OwnLimit] = []


class Peek(OneCheck, kw_only=True):
    """Either the fields of a check, or `policy` and `subject` to name one counter."""

    policy: str | None = None
    subject: _Subject = None


class Reset(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Names a counter by its subject, and by either its `policy` or the `name` of a limit given in checks."""

    policy: str | None = None
    name: str | None = None
    subject: _Subject


class Allowance(CallerFields, kw_only=True):
    """Asks for quota for `wanted` requests in advance, and refunds `unused` of those taken at `at_ms`."""

    policy: str
    wanted: int = 0
    unused: int = 0
    at_ms: int = 0
