"""An OAuth 2.0 provider (RFC 6749, section 4.1) that signs everybody in as Ann without asking."""

import json
from urllib.parse import parse_qsl, urlencode
from wsgiref.types import StartResponse, WSGIEnvironment

DOCUMENTS = {
    "/token": {"access_token": "token", "token_type": "Bearer"},
    "/profile": {"email": "ann@apps.test"},
}


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    path = environ["PATH_INFO"]
    if path == "/authorize":
        query = dict(parse_qsl(environ["QUERY_STRING"]))
        grant = urlencode({"code": "code", "state": query["state"]})
        start_response("302 Found", [("Location", f"{query['redirect_uri']}?{grant}")])
        return []

    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(DOCUMENTS[path]).encode()]
