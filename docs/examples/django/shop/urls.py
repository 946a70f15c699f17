"""Views that cache a whole response, cache a single value, and update the session."""

import time

from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.cache import cache_page


def news(request: HttpRequest) -> HttpResponse:
    return HttpResponse(f"news of {time.time()}\n")


def visits(request: HttpRequest) -> HttpResponse:
    greeting = cache.get_or_set("greeting", lambda: "Visit", 3600)  # cache one value for an hour
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(f"{greeting} {request.session['visits']}\n")


urlpatterns = [
    path("news", cache_page(60)(news)),  # cache the whole response for a minute
    path("visits", visits),
]
