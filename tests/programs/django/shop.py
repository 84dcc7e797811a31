"""A site with the guide's settings, for gunicorn and uvicorn. Its users are in `users.db` of the working
directory."""

import django
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.cache import cache
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

from tests.support.pages import ROOT, blocks_of

[text] = (
    block.text
    for block in blocks_of((ROOT / "docs/caches/django.md").read_text())
    if block.notes.get("file") == "settings.py"
)
exec(text, {}, guide := {})
settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "users.db"}},
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    **guide,
)
django.setup()

from django.contrib import auth  # noqa: E402 - needs the settings


def log_in(request, name):
    auth.login(request, auth.get_user_model().objects.create(username=name))
    return HttpResponse()


def log_out(request):
    auth.logout(request)
    return HttpResponse()


def who(request):
    return HttpResponse(str(request.user))


async def who_awaited(request):
    return HttpResponse(str(await request.auser()))


def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(f"{request.user} {request.session['visits']} {cache.incr('visits')}")


urlpatterns = [
    path("log_in/<name>", log_in),
    *(path(view.__name__, view) for view in (log_out, who, who_awaited, visit)),
]
call_command("migrate", verbosity=0)
django.db.connections.close_all()
cache.set("visits", 0, None)  # So the client has connections when gunicorn forks.
wsgi, asgi = get_wsgi_application(), get_asgi_application()
