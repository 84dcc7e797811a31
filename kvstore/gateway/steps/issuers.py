"""Chooses the keys for a JSON Web Token by its issuer, so that no issuer can sign for another."""

import json
from base64 import urlsafe_b64decode
from collections.abc import Mapping
from typing import Any

from kvstore.base.runtime.promises import Promise
from kvstore.errors import Unauthenticated
from kvstore.gateway.call import GatewayCall, Step
from kvstore.gateway.steps.authentication import bearer_token


class ByIssuer:
    """Reads the token's unverified `iss`, and calls that issuer's entry in `steps`, which verifies the
    token."""

    def __init__(self, steps: Mapping[str, Step]) -> None:
        self._steps = steps

    def __call__(self, call: GatewayCall) -> Promise[Any] | None:
        token = bearer_token(call.request.headers)
        try:
            step = self._steps[json.loads(urlsafe_b64decode(token.split(".")[1] + "=="))["iss"]]
        except ValueError, LookupError, TypeError, RecursionError:
            raise Unauthenticated("invalid token: it names no known issuer", error="invalid_token") from None
        return step(call)
