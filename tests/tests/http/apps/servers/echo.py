"""A WSGI application that describes each request, and remembers the bodies of POSTs for each path."""

import json
from collections import defaultdict
from wsgiref.types import StartResponse, WSGIEnvironment

posted: defaultdict[str, list[str]] = defaultdict(list)


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    path = environ["PATH_INFO"]
    if environ["REQUEST_METHOD"] == "POST":
        posted[path].append(environ["wsgi.input"].read().decode())

    variables = {name: value for name, value in environ.items() if name.isupper()}
    body = json.dumps({**variables, "posted": posted[path]}).encode()

    headers = [("Content-Length", str(len(body))), ("X-MixedCase", "1")]
    if path == "/many-headers":
        headers += [(f"X-Field-{number}", "1") for number in range(120)]

    start_response("200 OK", headers)
    return [body]
