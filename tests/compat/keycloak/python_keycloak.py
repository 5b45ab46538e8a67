"""Uses python-keycloak, with its defaults, as the client `shop-api` of the realm `exported`.

Usage: python_keycloak.py SERVER_URL...
"""

import sys
from urllib.parse import parse_qsl, urlsplit

from jwcrypto import jwk
from keycloak import KeycloakOpenID
from keycloak.exceptions import KeycloakPostError
from user_agent import Server, UserAgent

CALLBACK = "https://api.shop.example/cb"
USERNAME = "shop-admin"


def check_metadata(client):
    assert client.well_known()["issuer"].endswith("/realms/exported")
    public_key = jwk.JWK.from_pem(f"-----BEGIN PUBLIC KEY-----\n{client.public_key()}\n-----END PUBLIC KEY-----".encode())
    assert public_key["n"] in [key.get("n") for key in client.certs()["keys"]]
    # Many applications verify tokens with this key instead of the key set.
    tokens = client.token(grant_type="client_credentials")
    claims = client.decode_token(tokens["access_token"], key=public_key)
    assert claims["preferred_username"] == "service-account-shop-api", claims


def sign_in(client, server_url):
    browser = UserAgent(Server(server_url), USERNAME)
    callback = browser.authorize(client.auth_url(redirect_uri=CALLBACK, scope="openid"), CALLBACK)
    code = dict(parse_qsl(urlsplit(callback).query))["code"]
    return client.token(grant_type="authorization_code", code=code, redirect_uri=CALLBACK)


def check_access_token(client, token):
    claims = client.decode_token(token)
    assert "admin" in claims["realm_access"]["roles"], claims
    userinfo = client.userinfo(token)
    assert userinfo["preferred_username"] == USERNAME, userinfo
    introspection = client.introspect(token)
    assert introspection["active"], introspection
    assert introspection["username"] == USERNAME, introspection
    assert "admin" in introspection["realm_access"]["roles"], introspection


def check_logout(client, tokens):
    client.logout(tokens["refresh_token"])
    assert not client.introspect(tokens["access_token"])["active"]
    try:
        client.refresh_token(tokens["refresh_token"])
    except KeycloakPostError as error:
        assert b"invalid_grant" in error.response_body, error
    else:
        raise AssertionError("the refresh token works after the logout")


def check_server(server_url):
    client = KeycloakOpenID(
        server_url=server_url,
        realm_name="exported",
        client_id="shop-api",
        client_secret_key="shop-api-secret-0123456789",
    )
    check_metadata(client)
    tokens = sign_in(client, server_url)
    check_access_token(client, tokens["access_token"])
    tokens = client.refresh_token(tokens["refresh_token"])
    check_access_token(client, tokens["access_token"])
    check_logout(client, tokens)


if __name__ == "__main__":
    for url in sys.argv[1:]:
        check_server(url)
