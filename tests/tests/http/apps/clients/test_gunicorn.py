"""Python's http.client and curl with gunicorn, whose application describes each request."""

import json
import socket
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPResponse
from typing import Any

import lab

# gunicorn's default.
IDLE_TIMEOUT_SECONDS = 2


def echo(method: str, target: str, body: str | None = None) -> dict[str, Any]:
    """Sends a request on a new connection, and returns the server's description of it."""
    with closing(lab.connect("echo")) as connection:
        connection.request(method, target, body)
        response = connection.getresponse()
        if response.status != 200:
            raise AssertionError(f"got {response.status}: {response.getheader('Proxy-Status')}")
        return json.load(response)


class Connections(unittest.TestCase):
    def test_posts_at_the_idle_timeout_arrive_once(self) -> None:
        path = f"/periodic/{lab.WAY}"
        sent = []

        # Each burst leaves several idle connections, which gunicorn closes just as the next burst begins.
        with ThreadPoolExecutor(8) as pool:
            for offset_ms in range(-20, 4, 2):
                bodies = [f"{offset_ms}:{number}" for number in range(8)]
                list(pool.map(lambda body: echo("POST", path, body), bodies))
                sent += bodies
                time.sleep(IDLE_TIMEOUT_SECONDS + offset_ms / 1000)

        self.assertCountEqual(echo("GET", path)["posted"], sent)

    # A TLS client that closes with unread session tickets resets its connection.
    @lab.except_site
    def test_posts_of_a_client_that_never_reads_arrive(self) -> None:
        path = f"/unread/{lab.WAY}"
        for _ in range(20):
            with closing(lab.connect("echo")) as connection:
                connection.request("POST", path, "event")

        lab.wait_for("all POSTs", lambda: echo("GET", path)["posted"] == ["event"] * 20)

    # Python cannot close half of a TLS connection.
    @lab.except_site
    def test_half_closed_client_gets_its_response(self) -> None:
        with closing(lab.connect("echo")) as connection:
            connection.request("GET", "/")
            connection.sock.shutdown(socket.SHUT_WR)
            self.assertEqual(connection.getresponse().status, 200)


class Messages(unittest.TestCase):
    def test_paths_arrive_unchanged(self) -> None:
        for path in [
            "/b/a//c",
            "/fit/300/http://img.test/a.png",
            "/api/exchanges/%2F//publish",
            "/files/.%2FREADME.md",
            "/@scope%2fpkg",
            "/100%",
        ]:
            with self.subTest(path=path):
                self.assertEqual(echo("GET", path)["RAW_URI"], path)

    def test_long_query_arrives(self) -> None:
        query = "q" * 20_000
        self.assertEqual(echo("GET", f"/?{query}")["QUERY_STRING"], query)

    def test_options_for_the_whole_server_arrives(self) -> None:
        self.assertEqual(echo("OPTIONS", "*")["RAW_URI"], "*")

    @lab.except_site
    def test_request_without_a_host_arrives(self) -> None:
        with closing(lab.connect("echo")) as connection, HTTPResponse(connection.sock) as response:
            connection.send(b"OPTIONS / HTTP/1.0\r\n\r\n")
            response.begin()
            self.assertEqual(response.status, 200)

    def test_header_name_keeps_its_case(self) -> None:
        self.assertIn("X-MixedCase:", lab.run("curl", "--http1.1", "--include", lab.url("echo")))

    def test_response_keeps_120_headers(self) -> None:
        response = lab.run("curl", "--include", lab.url("echo", "/many-headers"))
        self.assertEqual(response.lower().count("x-field-"), 120)

    @lab.only_site
    def test_empty_post_over_http2_has_a_length(self) -> None:
        seen = json.loads(lab.run("curl", "--http2", "--request", "POST", lab.url("echo")))
        self.assertEqual(seen.get("CONTENT_LENGTH"), "0")

    @lab.only_site
    def test_server_learns_the_client_and_the_port(self) -> None:
        seen = echo("GET", "/")
        self.assertEqual(seen.get("HTTP_X_REAL_IP"), seen["HTTP_X_FORWARDED_FOR"])
        self.assertEqual(seen.get("HTTP_X_FORWARDED_PORT"), "443")
