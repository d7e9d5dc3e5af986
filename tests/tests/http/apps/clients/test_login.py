"""A login through oauth2-proxy. requests follows redirects and keeps cookies, as a browser does."""

import unittest
from functools import partial

import requests

import lab

FORGED_IDENTITY = {"X-Auth-Request-Email": "eve@apps.test"}

get = partial(requests.get, timeout=lab.MAX_WAIT_SECONDS)


class Login(unittest.TestCase):
    def test_login_from_a_deep_link_returns_there(self) -> None:
        for target in ["/admin/orders/7", "/admin/a%20b?sort=date&q=x%26y+z"]:
            with self.subTest(target=target):
                response = get(lab.url("shop", target))
                response.raise_for_status()
                self.assertEqual(response.json()["RAW_URI"], target)

    def test_server_learns_who_has_signed_in(self) -> None:
        url = lab.url("shop", "/admin")
        with requests.Session() as browser:
            browser.get(url, timeout=lab.MAX_WAIT_SECONDS).raise_for_status()
            response = get(url, cookies=browser.cookies, headers=FORGED_IDENTITY, allow_redirects=False)

        self.assertEqual(response.json()["HTTP_X_AUTH_REQUEST_EMAIL"], "ann@apps.test")

    def test_stranger_is_sent_to_sign_in(self) -> None:
        response = get(lab.url("shop", "/admin"), headers=FORGED_IDENTITY, allow_redirects=False)
        self.assertEqual(response.status_code, 302)
        self.assertIn("/oauth2/start?rd=", response.headers["Location"])
