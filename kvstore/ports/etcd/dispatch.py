"""The entry for all calls, in either encoding: authenticates the caller and runs the method's handler."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvstore.access.caller import UNRESTRICTED
from kvstore.node.meta.access import Credentials
from kvstore.ports.etcd import health, kv
from kvstore.ports.etcd.call import Call
from kvstore.ports.etcd.header import Headers
from kvstore.ports.etcd.messages import Message
from kvstore.ports.etcd.methods import Handler
from kvstore.ports.etcd.status import UNAVAILABLE, UNIMPLEMENTED, Status
from kvstore.runtime.promises import then
from kvstore.service.service import Service

_SUBJECTS: Final = (health, kv)
LEVEL: Final = 2
"""The feature level that has etcd's key space."""


class EtcdPort:
    def __init__(self, service: Service) -> None:
        backend = service.backend
        self.service = service
        self.headers = Headers(backend)
        self.now: Any = backend.runtime.now
        self.request_s = backend.config.timeouts.request_s
        self._backend = backend
        self._handlers = {name: each for subject in _SUBJECTS for name, each in subject.handlers.items()}

    def start(self, call: Call, request: Message | None) -> None:
        """Run a call to its end, now or later. `request` is None if the method streams its requests. This
        never raises."""
        try:
            self.check_level()
            handler = self._handlers.get(call.method.name)
            if handler is None:
                raise Status(UNIMPLEMENTED, f"kvstore: {call.method.name} is not supported")
            access = self._backend.access
            if handler.is_public:
                call.caller = access.authenticate_locally(call.credentials)
            elif (caller := access.caller(call.credentials)) is not None:
                call.caller = caller
            else:
                then(self._authenticate(call, handler, request), _on_failure(call))
                return
            self._run(call, handler, request)
        except Exception as error:  # noqa: BLE001 - becomes the call's status
            call.fail(error)

    def check_level(self) -> None:
        """The status is one that clients retry, because a new cluster raises its level a moment after it
        begins to serve."""
        if (level := self._backend.view.feature_level()) < LEVEL:
            raise Status(
                UNAVAILABLE,
                f"kvstore: the etcd port needs feature level {LEVEL}, and the cluster has {level}: once all "
                "nodes are upgraded, run `kvctl cluster upgrade`",
            )

    def on_ended(self, call: Call, code: int) -> None:
        """Count a call that has ended."""

    async def _authenticate(self, call: Call, handler: Handler, request: Message | None) -> None:
        call.caller = await self._backend.access.authenticate(call.credentials)
        if call.is_open:
            self._run(call, handler, request)

    def _run(self, call: Call, handler: Handler, request: Message | None) -> None:
        if call.caller is not UNRESTRICTED and not handler.is_public:
            self._backend.guard.admit(call.caller)
        work = handler.run(call) if request is None else handler.run(call, request)
        if work is not None:
            then(work, call.reply)


def _on_failure(call: Call) -> Callable[[None, BaseException | None], None]:
    return lambda _, error: None if error is None else call.fail(error)


def credentials_of(token: str | None, certificate_name: str, address: str) -> Credentials:
    """etcd's clients send a token without a scheme."""
    if token and " " not in token:
        token = f"Bearer {token}"
    return token or None, certificate_name, address
