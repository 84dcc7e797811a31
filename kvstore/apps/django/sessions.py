"""Sessions in Django's cache, for `SESSION_ENGINE = "kvstore.apps.django.sessions"`.

Django's own engine takes any error of the cache for "no session", and so deletes the user's cookie. This one
raises the error: the request fails, and the user stays logged in. Django's engine also reads whether a
session exists and then writes it, which undoes a logout in between. On `KvCache`, this one does both at once.
"""

import logging
from pickle import UnpicklingError  # noqa: TID251 - only its error
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends import cache
from django.contrib.sessions.backends.base import UpdateError

from kvstore.apps.django.cache import KvCache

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

    def save(self, must_create: bool = False) -> None:
        if must_create or self.session_key is None or not isinstance(self._cache, KvCache):
            super().save(must_create)
        elif not self._cache.replace(self.cache_key, self._get_session(), self.get_expiry_age()):
            raise UpdateError

    async def aload(self) -> dict[str, Any]:
        return await sync_to_async(self.load)()

    async def asave(self, must_create: bool = False) -> None:
        await sync_to_async(self.save)(must_create)
