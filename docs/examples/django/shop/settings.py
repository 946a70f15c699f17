"""The settings of the example. Only CACHES and SESSION_ENGINE concern larder."""

SECRET_KEY = "change me"
ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["django.contrib.sessions"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}

CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.memcached.PyMemcacheCache",
        "LOCATION": "127.0.0.1:11211",
        "KEY_PREFIX": "shop",
        "OPTIONS": {"connect_timeout": 1, "timeout": 1, "ignore_exc": True},
    }
}
SESSION_ENGINE = "django.contrib.sessions.backends.cached_db"
