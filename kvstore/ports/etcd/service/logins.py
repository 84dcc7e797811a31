"""etcd's clients exchange a name and a password for a token. Here the password is itself the token."""

from contextlib import suppress

from kvstore.errors import AccessRefused, InvalidArgument, Unauthenticated
from kvstore.rules.access.directory import ON
from kvstore.rules.access.tokens import token_in
from kvstore.service.backend import Backend
from kvstore.service.context import Context


class Logins:
    """These operations need no credentials."""

    def __init__(self, backend: Backend) -> None:
        self._access = backend.access
        self._guard = backend.guard

    async def authenticate(self, context: Context, name: str, password: str) -> str:
        """Returns the token for later calls.

        Raises: InvalidArgument; AccessRefused, after which etcd's clients go on without a token."""
        authorization = f"Bearer {password}"
        caller = await self._access.authenticate((authorization, "", context.credentials[2]))
        token = token_in(authorization)
        if token is not None and name and caller.name == name:
            return token
        with suppress(Unauthenticated):
            self._guard.admit(caller)  # Logs the refusal.
        if self._access.mode != ON:
            raise AccessRefused("authentication is not enabled")
        raise InvalidArgument("authentication failed, invalid user ID or password")

    async def is_required(self) -> bool:
        if not self._access.is_known:
            await self._access.refresh()
        return self._access.mode == ON
