#!/bin/sh
# Installs pymemcache in the given directory for `make test`, without root. Fails if Python or pip is unavailable.
set -eu

directory=$1
command -v python3 > /dev/null
# Debian 12 has version 3.5, which lacks this method. The directory takes precedence over it.
if PYTHONPATH=$directory python3 -c 'import pymemcache; pymemcache.Client.raw_command' 2> /dev/null; then
    exit
fi

python=python3
# Debian packages pip and venv separately, and either is enough.
if ! python3 -m pip --version > /dev/null 2>&1; then
    python3 -m venv "$directory/.venv" > /dev/null 2>&1
    python=$directory/.venv/bin/python
fi
PIP_ROOT_USER_ACTION=ignore "$python" -m pip install --quiet --disable-pip-version-check --retries 1 \
    --target "$directory" "$(grep '^pymemcache=' tests/clients/requirements.txt)"
