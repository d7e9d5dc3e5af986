"""litmus, wget and requests with Apache's WebDAV."""

import fcntl
import os
import unittest
from functools import partial

import requests

import lab

FOLDER = f"/{lab.WAY}/"

request = partial(requests.request, timeout=lab.MAX_WAIT_SECONDS)


class Files(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        # The ways take turns, because they share Apache's database of locks.
        turn = cls.enterClassContext(open("../webdav.lock", "w"))
        fcntl.flock(turn, fcntl.LOCK_EX)

        request("MKCOL", lab.url("dav", FOLDER)).raise_for_status()

    def test_litmus_passes(self) -> None:
        for suite in ["basic", "copymove", "props", "locks", "http"]:
            with self.subTest(suite=suite):
                lab.run("env", f"TESTS={suite}", "litmus", lab.url("dav", FOLDER))

    def test_unusual_names_are_read_back(self) -> None:
        # macOS keeps a folder's icon in the first of these.
        for name in ["Icon%0D", "tab%09here", "50%25", "name;1", "back%5Cslash"]:
            with self.subTest(name=name):
                url = lab.url("dav", FOLDER + name)
                self.assertEqual(request("PUT", url, data=name).status_code, 201)
                self.assertEqual(request("GET", url).text, name)

    @lab.needs_proxy
    def test_etag_of_a_compressed_file_allows_one_write(self) -> None:
        plain_url = lab.url("dav", FOLDER + "notes")
        request("PUT", plain_url, data="a line\n" * 1000).raise_for_status()
        # Apache's own tag is weak in the second after a change.
        lab.wait_for("a strong ETag", lambda: not request("HEAD", plain_url).headers["ETag"].startswith("W/"))

        url = lab.url("compressed", FOLDER + "notes")
        response = request("GET", url)
        self.assertEqual(response.headers["Content-Encoding"], "gzip")

        condition = {"If-Match": response.headers["ETag"]}
        self.assertEqual(request("PUT", url, data="edited", headers=condition).status_code, 204)
        self.assertEqual(request("PUT", url, data="stale", headers=condition).status_code, 412)

    @lab.only_site
    def test_wget_uploads_behind_basic_auth(self) -> None:
        lab.write_random("sent", 20 * lab.MIB)

        # wget sends the whole body without the password first.
        lab.run(
            "wget",
            "--no-config",
            "--tries=1",
            f"--ca-certificate={os.environ['SSL_CERT_FILE']}",
            f"--user={lab.USER}",
            f"--password={lab.PASSWORD}",
            "--method=PUT",
            "--body-file=sent",
            lab.url("private", FOLDER + "large"),
        )

        lab.run("curl", "--fail", "--output", "received", lab.url("dav", FOLDER + "large"))
        self.assertEqual(lab.digest("received"), lab.digest("sent"))
