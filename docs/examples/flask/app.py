"""A Flask application that keeps its cache and its sessions in larder. Both share one pool of connections."""

import time

from flask import Flask, session
from flask_caching import Cache
from flask_session import Session
from pymemcache import HashClient, serde

client = HashClient(
    ["127.0.0.1:11211"],
    serde=serde.pickle_serde,
    use_pooling=True,
    default_noreply=False,
    connect_timeout=1,
    timeout=1,
    ignore_exc=True,  # treat a timeout or a connection error as a miss
    dead_timeout=5,  # retry a failed server after 5 seconds
)
app = Flask(__name__)
app.config.update(
    CACHE_TYPE="MemcachedCache",
    CACHE_MEMCACHED_SERVERS=client,
    CACHE_KEY_PREFIX="shop:",
    SESSION_TYPE="memcached",
    SESSION_MEMCACHED=client,
)
cache = Cache(app)
Session(app)


@app.get("/news")  # type: ignore[untyped-decorator]
@cache.cached(timeout=60)  # type: ignore[untyped-decorator]
def news() -> str:
    """The whole response is cached for a minute."""
    return f"news of {time.time()}\n"


@cache.memoize(timeout=3600)  # type: ignore[untyped-decorator]
def greeting(language: str) -> str:
    """The result for each argument is cached for an hour."""
    return {"en": "Visit", "de": "Besuch"}[language]


@app.get("/visits")  # type: ignore[untyped-decorator]
def visits() -> str:
    session["visits"] = session.get("visits", 0) + 1
    return f"{greeting('en')} {session['visits']}\n"
