"""A shop with Django's cache sessions and its pymemcache backend. tests/suite/guides/pair.rs describes the pages."""

import os
import sys
from types import ModuleType

from django.conf import settings
from django.contrib.sessions.backends.cache import KEY_PREFIX
from django.core.asgi import get_asgi_application
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.urls import path

# The test passes docs/examples/django/shop/cache.py, and the cache settings of docs/high-availability.md.
backend = sys.modules["shop.cache"] = ModuleType("shop.cache")
exec(os.environ["CACHE_BACKEND"], vars(backend))  # noqa: S102
guide_settings = {}
exec(os.environ["CACHE_SETTINGS"], {}, guide_settings)  # noqa: S102

settings.configure(
    ALLOWED_HOSTS=["localhost"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="no secret",
    SESSION_COOKIE_NAME="session",
    **guide_settings,
)


def page(request: HttpRequest) -> HttpResponse:
    if "user" not in request.session:
        return HttpResponse("anonymous")
    request.session["visits"] += 1
    return HttpResponse(f"user {request.session['user']}")


def new_sessions(request: HttpRequest) -> dict[str, dict[str, int]]:
    users = range(int(request.GET["first"]), int(request.GET["end"]))
    return {f"{KEY_PREFIX}user{user:028}": {"user": user, "visits": 0} for user in users}


def login(request: HttpRequest) -> HttpResponse:
    sessions = new_sessions(request)
    failed = cache.set_many(sessions, settings.SESSION_COOKIE_AGE)
    return HttpResponse(len(sessions) - len(failed))


def count(request: HttpRequest) -> HttpResponse:
    sessions = new_sessions(request)
    return HttpResponse(sum(session == sessions[key] for key, session in cache.get_many(sessions).items()))


urlpatterns = [path("", page), path("login", login), path("count", count)]
application = get_asgi_application()
