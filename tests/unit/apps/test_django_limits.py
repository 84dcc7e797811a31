"""The decorator and the middleware class, in a Django project with its own process, settings and users."""

import subprocess
import sys

import pytest

PROJECT = """
import asyncio
import django
from django.conf import settings

AUTHENTICATION = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "users.db"}},
    SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies",
    MIDDLEWARE=[*AUTHENTICATION, "kvstore.apps.LimitDjango"],
    KVSTORE_LIMITS={"limiter": "__main__.limiter", "on_refused": "__main__.refuse", "skip": ["/view/*"]},
)
django.setup()

from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path
from kvstore.apps import Limiter, limit_django

def plain(request):
    return HttpResponse("hello")

async def awaited(request):
    return HttpResponse("hello")

def refuse(request, verdict):
    return HttpResponse(f"not now, {request.user}", status=429)

limiter = Limiter("1/hour")
urlpatterns = [
    path("all", plain),
    path("view/plain", limit_django("1/hour")(plain)),
    path("view/awaited", limit_django("1/hour")(awaited)),
]
call_command("migrate", verbosity=0)

async def result_of(request):
    return await request

for kind, wait in ((Client, lambda each: each), (AsyncClient, lambda each: asyncio.run(result_of(each)))):
    ann, bob = kind(), kind()
    for name, client in (("ann", ann), ("bob", bob)):
        client.force_login(User.objects.create(username=f"{name} {kind.__name__}"))
    for target in ("/view/plain", "/view/awaited", "/all"):
        answers = [wait(client.get(target)) for client in (ann, bob, ann)]
        assert [each.status_code for each in answers] == [200, 200, 429], (kind, target)
        assert "RateLimit" in answers[0] and "Retry-After" in answers[2]
    assert answers[2].content.decode() == f"not now, ann {kind.__name__}"
assert [Client().get("/all").status_code for _ in range(2)] == [200, 429], "by address"

settings.MIDDLEWARE = ["kvstore.apps.LimitDjango", *AUTHENTICATION]
try:
    Client().get("/all")
except ImproperlyConfigured as error:
    print(error)
"""


@pytest.mark.slow
def test_logged_in_users_are_counted_apart_under_wsgi_and_asgi(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", PROJECT], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "must come after AuthenticationMiddleware" in done.stdout
