"""The decorator and the middleware class, in a Django project with its own process, settings and users."""

import subprocess
import sys

import pytest

from tests.support.live_cluster import LiveCluster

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
from django.utils.decorators import method_decorator
from django.views import View
from kvstore.apps import Limiter, limit_django

def plain(request):
    return HttpResponse("hello")

async def awaited(request):
    return HttpResponse("hello")

def refuse(request, verdict):
    return HttpResponse(f"not now, {request.user}")

@method_decorator(limit_django("1/hour"), name="dispatch")
class Awaited(View):
    async def get(self, request):
        return HttpResponse("hello")

limiter = Limiter("1/hour")
urlpatterns = [
    path("all", plain),
    path("view/class", Awaited.as_view()),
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
    for target in ("/view/plain", "/view/awaited", "/view/class", "/all"):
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


REST_PROJECT = """
import sys
import django
from django.conf import settings

settings.configure(
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rest_framework"],
)
django.setup()

import pytest
from django.contrib.auth.models import AnonymousUser, User
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpResponse
from django.test import Client as Browser, RequestFactory
from django.urls import path
from django.utils.decorators import method_decorator
from rest_framework.authentication import BaseAuthentication
from rest_framework.decorators import api_view, authentication_classes
from rest_framework.response import Response
from rest_framework.views import APIView
from kvstore.apps import LimitDjango, Limiter, limit_django
from kvstore.client import Client

class Token(BaseAuthentication):
    def authenticate(self, request):
        token = request.GET["token"]
        return User(pk=token) if "/function" in token else User(username=token), None

limiter = Limiter(Client(*sys.argv[1:]))
limited = limit_django(limiter)

class Plain(APIView):
    authentication_classes = [Token]

    def get(self, request):
        return Response("hello")

class Limited(Plain):
    get = method_decorator(limited)(Plain.get)

@api_view()
@authentication_classes([Token])
@limited
def function(request):
    return Response("hello")

urlpatterns = [path("method", Limited.as_view()), path("function", function)]
for target in ("/method", "/function"):
    answers = [Browser().get(target, {"token": target + user}) for user in "aba"]
    assert [each.status_code for each in answers] == [200, 200, 429], target

request = RequestFactory().get("/")
request.user = AnonymousUser()
assert [limited(lambda request: HttpResponse())(request).status_code for _ in "12"] == [200, 429]

with pytest.raises(ImproperlyConfigured, match="method_decorator"):
    limited(Plain.as_view())
settings.KVSTORE_LIMITS = {"limiter": limiter}
with pytest.raises(ImproperlyConfigured, match="method_decorator"):
    LimitDjango(print)
for settings.KVSTORE_LIMITS in ({"limiter": limiter, "user": None}, {"limiter": "1/hour"}):
    LimitDjango(print)
"""


@pytest.mark.slow
def test_rest_frameworks_user_is_counted_by_name_or_id_inside_its_view_and_a_limit_outside_is_refused():
    with LiveCluster(1) as cluster:
        cluster.put_policy("api", {"by": "user", "rate": "1/hour"})
        command = [sys.executable, "-c", REST_PROJECT, *cluster.endpoints]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
