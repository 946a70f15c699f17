"""What all modules of the test share."""

import pathlib
import subprocess

HERE = pathlib.Path(__file__).resolve().parent
SOURCE = HERE.parents[1]
MIB = 1 << 20


class Failure(Exception):
    """A scenario did not go as it should."""


def check(condition, message):
    if not condition:
        raise Failure(message)


def report(message):
    print(f"  {message}", flush=True)


def run(*command, **options):
    """Runs a command on the host that must succeed, and returns its output."""
    words = [str(word) for word in command]
    result = subprocess.run(words, capture_output=True, text=True, check=False, **options)
    check(result.returncode == 0, f"`{' '.join(words)}` exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout
