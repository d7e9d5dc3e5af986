"""The lab as a client sees it.

The clients of all ways use the same servers at once, so each puts its way into the names of its data.
"""

import hashlib
import os
import subprocess
import time
import unittest
from collections.abc import Callable
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

# "direct", "site" or "mesh".
WAY = os.environ["WAY"]
# A passing check never waits this long.
MAX_WAIT_SECONDS = 90
MIB = 1 << 20
USER = "ann"
PASSWORD = "secret"

needs_proxy = unittest.skipIf(WAY == "direct", "it needs a proxy")
only_site = unittest.skipUnless(WAY == "site", "it holds only for a site")
except_site = unittest.skipIf(WAY == "site", "it does not hold for a site")


def url(service: str, path: str = "") -> str:
    return os.environ[f"URL_{service}"] + path


def authority(service: str) -> str:
    return urlsplit(url(service)).netloc


def connect(service: str) -> HTTPConnection:
    connection_class = HTTPSConnection if WAY == "site" else HTTPConnection
    connection = connection_class(authority(service), timeout=MAX_WAIT_SECONDS)
    connection.connect()
    return connection


def run(*argv: str) -> str:
    """Runs a program that has to succeed, and returns its output."""
    result = subprocess.run(argv, capture_output=True, errors="replace", timeout=MAX_WAIT_SECONDS)
    if result.returncode != 0:
        raise AssertionError(f"{argv[0]} ended with {result.returncode}: {result.stderr}{result.stdout}")
    return result.stdout


def wait_for(subject: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {MAX_WAIT_SECONDS} s for {subject}")
        time.sleep(0.2)


def write_random(file: str, size_bytes: int) -> None:
    Path(file).write_bytes(os.urandom(size_bytes))


def digest(file: str) -> str:
    return hashlib.sha256(Path(file).read_bytes()).hexdigest()
