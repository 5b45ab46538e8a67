"""A program that signs people in with Aegis by way of authlib, as Debian ships it, and the person in front of it.

Reads what it needs from standard input as JSON, prints what it saw as JSON.
"""

import json
import sys
import time
from html.parser import HTMLParser
from urllib.parse import parse_qs, urlparse

import requests
from authlib.common.security import generate_token
from authlib.integrations.requests_client import OAuth2Session
from authlib.integrations.base_client.errors import OAuthError
from authlib.jose import JsonWebKey, JsonWebToken
from authlib.oauth2.rfc7523 import PrivateKeyJWT, private_key_jwt_sign
from authlib.oidc.core import CodeIDToken

given = json.load(sys.stdin)
issuer, ca = given["issuer"], given["ca"]
CALLBACK = "https://wiki.example/cb"


class Page(HTMLParser):
    """The form of a page, and where a page takes the person."""

    def __init__(self, text):
        super().__init__()
        self.action, self.fields, self.onward = None, {}, None
        self.feed(text)

    def handle_starttag(self, tag, attributes):
        attributes = dict(attributes)
        if tag == "form":
            self.action = attributes["action"]
        elif tag == "input":
            self.fields[attributes["name"]] = attributes.get("value", "")
        elif tag == "meta" and attributes.get("http-equiv") == "refresh":
            self.onward = attributes["content"].split("url=", 1)[1]


class Person:
    """A browser with its cookies, and who types into it."""

    def __init__(self):
        self.browser = requests.Session()
        self.browser.verify = ca

    def open(self, url):
        answer = self.browser.get(url, allow_redirects=False)
        return self.follow(answer)

    def follow(self, answer):
        """Fills in forms until the browser is sent to somebody else."""
        for _ in range(5):
            if "location" in answer.headers:
                to = answer.headers["location"]
                if not to.startswith("/"):
                    return to
                answer = self.browser.get(issuer + to, allow_redirects=False)
                continue
            page = Page(answer.text)
            if page.onward:
                return page.onward
            fields = page.fields
            if "password" in fields:
                fields.update(username=given["username"], password=given["password"])
            elif "user_code" in fields:
                fields["decision"] = "approve"
            elif "request" in fields:
                fields["decision"] = "agree"
            else:
                return answer.text
            answer = self.browser.post(
                issuer + page.action, fields, headers={"Origin": issuer}, allow_redirects=False
            )
        raise SystemExit("the pages do not end")


def session(name, secret, **more):
    client = OAuth2Session(name, secret, **more)
    client.verify = ca
    return client


discovery = requests.get(issuer + "/.well-known/openid-configuration", verify=ca).json()
keys = JsonWebKey.import_key_set(requests.get(discovery["jwks_uri"], verify=ca).json())
jwt = JsonWebToken(discovery["id_token_signing_alg_values_supported"])


def identity(token, name, nonce=None):
    claims = jwt.decode(
        token["id_token"],
        keys,
        claims_cls=CodeIDToken,
        claims_options={"iss": {"essential": True, "value": issuer}, "aud": {"essential": True, "value": name}},
        claims_params={"nonce": nonce, "client_id": name, "access_token": token["access_token"]},
    )
    claims.validate()
    return claims


person = Person()
seen = {}
for name, secret, method in [
    ("wiki", given["secret"], "client_secret_basic"),
    ("wiki", given["secret"], "client_secret_post"),
    ("app", None, "none"),
    ("signer", given["rsa"], "private_key_jwt"),
]:
    client = session(
        name,
        secret,
        scope="openid profile",
        redirect_uri=CALLBACK,
        code_challenge_method="S256",
        token_endpoint_auth_method=method,
        revocation_endpoint_auth_method=method if method == "private_key_jwt" else None,
    )
    client.register_client_auth_method(PrivateKeyJWT(discovery["token_endpoint"]))
    verifier, nonce = generate_token(48), generate_token()
    url, state = client.create_authorization_url(
        discovery["authorization_endpoint"], code_verifier=verifier, nonce=nonce
    )
    back = person.open(url)
    answer = parse_qs(urlparse(back).query)
    assert back.startswith(CALLBACK) and answer["iss"] == [issuer] and answer["state"] == [state], back
    token = client.fetch_token(
        discovery["token_endpoint"], authorization_response=back, state=state, code_verifier=verifier
    )
    first = identity(token, name, nonce)
    known = client.get(discovery["userinfo_endpoint"]).json()
    token = client.refresh_token(discovery["token_endpoint"])
    again = identity(token, name)
    assert known["sub"] == first["sub"] == again["sub"], (known, first, again)
    if secret:
        asked = client.introspect_token(discovery["introspection_endpoint"], token["access_token"])
        assert asked.json()["active"], asked.text
    client.revoke_token(discovery["revocation_endpoint"], token["refresh_token"]).raise_for_status()
    ended = requests.get(
        discovery["userinfo_endpoint"], headers={"Authorization": "Bearer " + token["access_token"]}, verify=ca
    )
    seen[name + " " + method] = [known["preferred_username"], ended.status_code]

# A service account, which acts in its own name.
robot = session(given["robot"], given["robot_secret"])
token = robot.fetch_token(discovery["token_endpoint"], grant_type="client_credentials")
seen["client_credentials"] = robot.get(issuer + "/v1/whoami").json()["subject"]

# The same without a secret: it signs.
signer = session(given["robot"], given["ec"], token_endpoint_auth_method="private_key_jwt")
signer.register_client_auth_method(PrivateKeyJWT(discovery["token_endpoint"], alg="ES256"))
signer.fetch_token(discovery["token_endpoint"], grant_type="client_credentials")
seen["signed client_credentials"] = signer.get(issuer + "/v1/whoami").json()["subject"]
assertion = private_key_jwt_sign(given["ec"], given["robot"], discovery["token_endpoint"], alg="ES256")
form = {
    "grant_type": "client_credentials",
    "client_assertion_type": "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
    "client_assertion": assertion.decode(),
}
answers = [requests.post(discovery["token_endpoint"], form, verify=ca).json() for _ in range(2)]
assert "access_token" in answers[0], answers
seen["the same assertion again"] = answers[1]["error"]

# A device, let in by the same person.
device = session("hearth-cli", None, token_endpoint_auth_method="none")
begun = requests.post(
    discovery["device_authorization_endpoint"], {"client_id": "hearth-cli"}, verify=ca
).json()
assert "Device approved" in person.open(begun["verification_uri_complete"])
time.sleep(begun["interval"])
device.fetch_token(
    discovery["token_endpoint"],
    grant_type="urn:ietf:params:oauth:grant-type:device_code",
    device_code=begun["device_code"],
)
seen["device"] = device.get(issuer + "/v1/whoami").json()["subject"]

# A token for less, in exchange for the device's.
less = session("hearth-cli", None, token_endpoint_auth_method="none")
exchange = {
    "grant_type": "urn:ietf:params:oauth:grant-type:token-exchange",
    "subject_token": device.token["access_token"],
    "subject_token_type": "urn:ietf:params:oauth:token-type:access_token",
}
token = less.fetch_token(discovery["token_endpoint"], scope="viewer@project/default", **exchange)
assert token["expires_in"] <= device.token["expires_in"], token
statuses = [
    less.get(issuer + "/v1/projects/default").status_code,
    less.post(issuer + "/v1/projects/default/service-accounts", json={"name": "more"}).status_code,
]
seen["exchange"] = [token["scope"], *statuses]
exchange["subject_token"] = token["access_token"]
try:
    less.fetch_token(discovery["token_endpoint"], scope="admin@root", **exchange)
    raise SystemExit("a token became more than it was")
except OAuthError as error:
    assert error.error == "invalid_scope", error

# The end: the person is asked, and is signed out afterwards.
assert "Signed out" in person.open(discovery["end_session_endpoint"])
print(json.dumps(seen))
