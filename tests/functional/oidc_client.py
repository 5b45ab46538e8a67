"""An OIDC relying party built on authlib, and the browser of its user.

Reads the issuer and the credentials as JSON from standard input, and prints the result as JSON.
"""

import json
import sys
from html.parser import HTMLParser

import requests
from authlib.common.security import generate_token
from authlib.integrations.requests_client import OAuth2Session
from authlib.jose import JsonWebKey, JsonWebToken
from authlib.oidc.core import CodeIDToken

CALLBACK = "https://wiki.example/cb"


class Page(HTMLParser):
    """A page's first form, or the URL that it refreshes to."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.action = ""
        self.forms = 0
        self.refresh = ""
        self.fields: dict[str, str] = {}
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attrs}
        if tag == "form":
            self.forms += 1
            self.action = self.action or values["action"]
        elif tag == "input" and self.forms == 1:
            self.fields[values["name"]] = values.get("value", "")
        elif tag == "meta" and values.get("http-equiv") == "refresh":
            self.refresh = values["content"].split("url=", 1)[1]


def sign_in(issuer: str, url: str, password: str) -> str:
    """Submits the sign-in and consent forms, and returns the callback URL."""
    browser = requests.Session()
    response = browser.get(url, allow_redirects=False)
    for _ in range(6):
        page = Page(response.text)
        target = response.headers.get("location", page.refresh)
        if target.startswith(CALLBACK):
            return target
        if target:
            response = browser.get(issuer + target, allow_redirects=False)
            continue
        answers = {"username": "admin", "password": password} if "password" in page.fields else {"decision": "agree"}
        response = browser.post(
            issuer + page.action, page.fields | answers, headers={"Origin": issuer}, allow_redirects=False
        )
    sys.exit(f"the sign-in did not finish: {response.status_code} {response.text}")


def main() -> None:
    given = json.load(sys.stdin)
    issuer = given["issuer"]
    discovery = requests.get(issuer + "/.well-known/openid-configuration", timeout=30).json()
    client = OAuth2Session(
        "wiki", given["secret"], scope="openid profile", redirect_uri=CALLBACK, code_challenge_method="S256"
    )
    refreshed = False
    if "refresh_token" in given:
        client.refresh_token(discovery["token_endpoint"], given["refresh_token"])
        refreshed = client.get(discovery["userinfo_endpoint"]).ok

    verifier, nonce = generate_token(48), generate_token()
    url, state = client.create_authorization_url(
        discovery["authorization_endpoint"], code_verifier=verifier, nonce=nonce
    )
    callback = sign_in(issuer, url, given["password"])
    token = client.fetch_token(
        discovery["token_endpoint"], authorization_response=callback, state=state, code_verifier=verifier
    )
    claims = JsonWebToken(discovery["id_token_signing_alg_values_supported"]).decode(
        token["id_token"],
        JsonWebKey.import_key_set(requests.get(discovery["jwks_uri"], timeout=30).json()),
        claims_cls=CodeIDToken,
        claims_options={"iss": {"essential": True, "value": issuer}},
        claims_params={"nonce": nonce, "client_id": "wiki", "access_token": token["access_token"]},
    )
    claims.validate()
    user = client.get(discovery["userinfo_endpoint"]).json()["preferred_username"]
    print(json.dumps({"user": user, "refreshed": refreshed, "refresh_token": token["refresh_token"]}))


main()
