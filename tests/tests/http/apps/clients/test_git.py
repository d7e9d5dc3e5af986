"""Git's smart HTTP protocol, with Apache as the server."""

import unittest

import lab

REPOSITORY = "/git/project.git"


class Repository(unittest.TestCase):
    def push_and_clone(self, url: str, branch: str) -> None:
        lab.run("git", "init", branch)
        # Git sends a pack of more than 1 MiB without a length.
        lab.write_random(f"{branch}/file", 3 * lab.MIB)
        lab.run("git", "-C", branch, "add", "file")
        lab.run("git", "-C", branch, "-c", "user.name=Ann", "-c", "user.email=ann@apps.test", "commit", "-m", "Add")

        # Over HTTP/2, Debian 12's Git sometimes sends a part of a large pack twice, or never sends its end.
        lab.run("git", "-C", branch, "-c", "http.version=HTTP/1.1", "push", url, f"HEAD:refs/heads/{branch}")
        lab.run("git", "clone", "--single-branch", "--branch", branch, url, f"{branch}-clone")

        self.assertEqual(lab.digest(f"{branch}-clone/file"), lab.digest(f"{branch}/file"))

    def test_pushed_commit_is_cloned(self) -> None:
        self.push_and_clone(lab.url("git", REPOSITORY), lab.WAY)

    @lab.only_site
    def test_commit_behind_basic_auth_is_cloned(self) -> None:
        url = lab.url("private", REPOSITORY).replace("://", f"://{lab.USER}:{lab.PASSWORD}@")
        self.push_and_clone(url, f"{lab.WAY}-private")
