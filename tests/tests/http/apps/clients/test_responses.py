"""curl, requests and http.client with early or unusual responses, from the proxy and from nginx."""

import base64
import unittest
from contextlib import closing

import requests

import lab

# The loss of an early response depends on a race.
TRIES = 5
CURL_VERSIONS = {
    "direct": ["--http1.1"],
    "site": ["--http1.1", "--http2"],
    "mesh": ["--http1.1", "--http2-prior-knowledge"],
}[lab.WAY]


def curl(*arguments: str) -> str:
    return lab.run("curl", "--silent", "--show-error", "--output", "response", *arguments)


class EarlyResponses(unittest.TestCase):
    def assert_uploads_get(self, status: int, url: str, size_bytes: int) -> None:
        with self.subTest(client="requests", size_bytes=size_bytes):
            for _ in range(TRIES):
                response = requests.post(url, data=bytes(size_bytes), timeout=lab.MAX_WAIT_SECONDS)
                self.assertEqual(response.status_code, status)

        lab.write_random("body", size_bytes)
        upload = ["--header", "Expect:", "--data-binary", "@body", url]
        for version in CURL_VERSIONS:
            with self.subTest(client=f"curl {version}", size_bytes=size_bytes):
                for _ in range(TRIES):
                    self.assertEqual(curl(version, "--write-out", "%{http_code}", *upload), str(status))

    @lab.only_site
    def test_upload_without_a_password_gets_401(self) -> None:
        for size_bytes in [100_000, lab.MIB]:
            self.assert_uploads_get(401, lab.url("private"), size_bytes)

    @lab.needs_proxy
    def test_upload_above_max_body_gets_413(self) -> None:
        self.assert_uploads_get(413, lab.url("limited"), 4 * lab.MIB)

    def test_upload_that_the_server_refuses_gets_413(self) -> None:
        self.assert_uploads_get(413, lab.url("nginx", "/small"), 4 * lab.MIB)

    @lab.only_site
    def test_request_with_the_password_works_after_a_401(self) -> None:
        credentials = base64.b64encode(f"{lab.USER}:{lab.PASSWORD}".encode()).decode()

        for _ in range(TRIES):
            with closing(lab.connect("private")) as connection:
                connection.request("POST", "/", "abc")
                refusal = connection.getresponse()
                refusal.read()
                self.assertEqual(refusal.status, 401)

                connection.request("POST", "/", "abc", {"Authorization": f"Basic {credentials}"})
                self.assertEqual(connection.getresponse().status, 200)

    def test_refusal_after_expect_saves_the_upload(self) -> None:
        expect = ["--header", "Expect: 100-continue", "--expect100-timeout", str(lab.MAX_WAIT_SECONDS)]
        report = ["--write-out", "%{http_code} after %{size_upload} bytes"]

        outcome = curl("--http1.1", *expect, *report, "--data", "x" * 2000, lab.url("nginx", "/small"))
        self.assertEqual(outcome, "413 after 0 bytes")


class UnusualHeaders(unittest.TestCase):
    def test_header_on_two_lines_arrives(self) -> None:
        response = requests.get(lab.url("nginx", "/folded"), timeout=lab.MAX_WAIT_SECONDS)
        self.assertEqual(response.status_code, 200)
        self.assertEqual(response.headers["X-Folded"].split(), ["first", "second"])

    @lab.needs_proxy
    def test_space_before_the_colon_is_removed(self) -> None:
        response = requests.get(lab.url("nginx", "/spaced"), timeout=lab.MAX_WAIT_SECONDS)
        self.assertEqual(response.status_code, 200)
        self.assertEqual(response.headers["X-Spaced"], "value")
