"""The scratch directory, the log, and helpers to run programs and to wait."""

import pathlib
import subprocess
import sys
import time

SOURCE = pathlib.Path(__file__).resolve().parents[2]
# A tmpfs that only the test's mount namespace has, so its files disappear with the test.
SCRATCH = pathlib.Path("/run")
_STARTED = time.monotonic()


class Failure(Exception):
    """A scenario did not go as it should."""


def check(condition, message):
    if not condition:
        raise Failure(message)


def log(subject, message):
    # A single write keeps the lines of different threads and processes apart.
    sys.stdout.write(f"{time.monotonic() - _STARTED:4.0f} s  {subject}: {message}\n")
    sys.stdout.flush()


def run(*command, **options):
    """Runs a command that must succeed, and returns its output."""
    words = [str(word) for word in command]
    result = subprocess.run(words, capture_output=True, text=True, timeout=900, check=False, **options)
    check(result.returncode == 0, f"`{' '.join(words)}` exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def wait_for(description, condition, timeout=600):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        check(time.monotonic() < deadline, f"timed out waiting for {description}")
        time.sleep(1)
    return result
