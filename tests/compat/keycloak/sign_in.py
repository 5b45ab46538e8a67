"""Starts sessions of the client `shop-api` in the realm `exported`, and prints the refresh token of each.

Usage: sign_in.py SERVER_URL COUNT
"""

import sys
from urllib.parse import parse_qsl, urlencode, urlsplit

from user_agent import Server, UserAgent

ENDPOINTS = "/realms/exported/protocol/openid-connect"
CALLBACK = "https://api.shop.example/cb"


def sign_in(server):
    client = {"client_id": "shop-api", "redirect_uri": CALLBACK}
    query = urlencode({**client, "response_type": "code", "scope": "openid"})
    callback = UserAgent(server, "shop-admin").authorize(f"{ENDPOINTS}/auth?{query}", CALLBACK)
    code = dict(parse_qsl(urlsplit(callback).query))["code"]
    grant = {**client, "client_secret": "shop-api-secret-0123456789", "grant_type": "authorization_code", "code": code}
    return server.send(f"{ENDPOINTS}/token", grant).json()["refresh_token"]


def main():
    server_url, count = sys.argv[1:]
    server = Server(server_url)
    for _ in range(int(count)):
        print(sign_in(server))


if __name__ == "__main__":
    main()
