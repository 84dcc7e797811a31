"""Sessions in Django's cache, for `SESSION_ENGINE = "kvstore.apps.django.sessions"`.

Django's own engine takes any error of the cache for "no session", and so deletes the user's cookie. This one
raises the error: the request fails, and the user stays logged in.
"""

import logging
from pickle import UnpicklingError  # noqa: TID251 - only its error
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends import cache

SESSION_KEY_LENGTH_MAX: Final = 200
"""A longer cookie counts as no session, because the store might refuse to look it up. Django's have 32."""

log = logging.getLogger("kvstore.apps.sessions")


class SessionStore(cache.SessionStore):  # type: ignore[misc]
    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key if len(session_key or "") <= SESSION_KEY_LENGTH_MAX else None)

    def load(self) -> dict[str, Any]:
        session: dict[str, Any] | None
        try:
            session = self._cache.get(self.cache_key)
        except UnpicklingError as error:
            # Every later request of this user would fail too, even the one to log in again.
            log.warning("a session is dropped: %s", error)
            session = None
        if session is None:
            self._session_key = None
        return session or {}

    async def aload(self) -> dict[str, Any]:
        return await sync_to_async(self.load)()
