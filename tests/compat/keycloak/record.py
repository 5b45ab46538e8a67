"""Records what a server gives every client, user and scope of a realm. The server is Keycloak or Aegis.

Usage: record.py SERVER_URL REALM_FILE

Each line of the output is a JSON object with a case (`client`, `user`, `scope`) and its result. A case without
a user is a client credentials grant. The first case of a client and user has the whole `result`, and so has a
refusal. The others have a `patch` to the first (RFC 7386). Values that change from run to run are replaced with
`<placeholders>`, and lists are sorted.
"""

import base64
import hashlib
import json
import sys
from pathlib import Path
from urllib.parse import parse_qsl, urlencode, urlsplit

from user_agent import Server, UserAgent

BUILT_IN_CLIENTS = {"account", "account-console", "admin-cli", "broker", "realm-management", "security-admin-console"}
BUILT_IN_OPTIONAL_SCOPES = ["address", "microprofile-jwt", "offline_access", "organization", "phone"]
UNKNOWN_SCOPE = "unknown"
NONCE = "the-nonce"
VERIFIER = "the-code-verifier-with-at-least-43-characters"
VOLATILE_CLAIMS = {"at_hash", "auth_time", "iat", "jti", "signed_in_at"}


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def decode(part):
    return json.loads(base64.urlsafe_b64decode(part + "=="))


def sort_lists(value):
    if isinstance(value, dict):
        return {name: sort_lists(member) for name, member in value.items()}
    if isinstance(value, list):
        return sorted(value, key=json.dumps)
    return value


def sort_words(text):
    return " ".join(sorted(text.split()))


def merge_patch(old, new):
    """Returns the JSON merge patch that turns `old` into `new`."""
    if not isinstance(old, dict) or not isinstance(new, dict):
        return new
    patch = {name: None for name in old if name not in new}
    for name, value in new.items():
        if old.get(name) != value:
            patch[name] = merge_patch(old.get(name), value)
    return patch


def redirect_uri(client):
    """Returns the client's first redirect URI, with a path in place of a wildcard."""
    uri = client["redirectUris"][0].replace("*", "oidc/callback")
    return client["rootUrl"] + uri if uri.startswith("/") else uri


class Realm:
    def __init__(self, server, document):
        self.server = server
        self.document = document
        discovery_path = f"/realms/{document['realm']}/.well-known/openid-configuration"
        self.metadata = server.send(discovery_path).json()

    def scopes(self, client):
        """Returns the values of `scope` to try: none optional, each, all, and two that the client lacks."""
        optional = self.document.get("defaultOptionalClientScopes", BUILT_IN_OPTIONAL_SCOPES)
        if "defaultClientScopes" in client or "optionalClientScopes" in client:
            optional = client.get("optionalClientScopes", [])
        optional = sorted(optional)
        assigned = optional + client.get("defaultClientScopes", self.document.get("defaultDefaultClientScopes", []))
        declared = self.document.get("clientScopes", [])
        unassigned = sorted(scope["name"] for scope in declared if scope["name"] not in assigned)

        additions = [*optional, UNKNOWN_SCOPE, *unassigned[-1:]]
        if len(optional) > 1:
            additions.append(" ".join(optional))
        return ["openid", "", *(f"openid {addition}" for addition in additions)]

    def code_flow(self, client, browser, scope):
        request = {
            "client_id": client["clientId"],
            "redirect_uri": redirect_uri(client),
            "response_type": "code",
            "state": "the-state",
            "nonce": NONCE,
            "code_challenge": encode(hashlib.sha256(VERIFIER.encode()).digest()),
            "code_challenge_method": "S256",
        }
        if scope:
            request["scope"] = scope
        url = f"{self.metadata['authorization_endpoint']}?{urlencode(request)}"
        callback = browser.authorize(url, redirect_uri(client))
        if not callback:
            return {"refused": "on a page"}
        response = dict(parse_qsl(urlsplit(callback).query))
        if "error" in response:
            return {"refused": f"authorization: {response['error']}"}
        grant = {
            "grant_type": "authorization_code",
            "code": response["code"],
            "redirect_uri": redirect_uri(client),
            "code_verifier": VERIFIER,
        }
        return self.redeem(client, grant)

    def client_credentials(self, client, scope):
        grant = {"grant_type": "client_credentials"}
        if scope:
            grant["scope"] = scope
        return self.redeem(client, grant)

    def redeem(self, client, grant):
        form = {**grant, "client_id": client["clientId"]}
        if "secret" in client:
            form["client_secret"] = client["secret"]
        tokens = self.server.send(self.metadata["token_endpoint"], form).json()
        if "error" in tokens:
            return {"refused": f"token: {tokens['error']}"}

        response = {"scope": sort_words(tokens.get("scope", ""))}
        if "refresh_token" in tokens:
            response["refresh_token"] = "<refresh_token>"
        result = {"response": response}
        session = tokens.get("session_state")
        for name in ("access_token", "id_token"):
            if name in tokens:
                header, claims, _signature = tokens[name].split(".")
                result[f"{name}_header"] = {key: decode(header)[key] for key in ("alg", "typ")}
                result[name] = self.normalise(decode(claims), session)

        authorization = {"Authorization": f"Bearer {tokens['access_token']}"}
        userinfo = self.server.send(self.metadata["userinfo_endpoint"], headers=authorization)
        if userinfo.status == 200:
            result["userinfo"] = self.normalise(userinfo.json(), session)
        return result

    def normalise(self, claims, session):
        stable = sort_lists(claims)
        for name in VOLATILE_CLAIMS & claims.keys():
            stable[name] = f"<{name}>"
        for name in ("sid", "session_state"):
            if session and claims.get(name) == session:
                stable[name] = "<session_state>"
        if claims.get("iss") == self.metadata["issuer"]:
            stable["iss"] = "<issuer>"
        if "exp" in claims:
            # The two times may be taken in different seconds.
            stable["exp"] = f"<iat + {round(claims['exp'] - claims['iat'], -1)}>"
        if "scope" in claims:
            stable["scope"] = sort_words(claims["scope"])
        has_fixed_ids = any("id" in user for user in self.document["users"])
        if "sub" in claims and not has_fixed_ids:
            stable["sub"] = "<generated>"
        return stable

    def record(self):
        """Yields the lines of the output."""
        clients = [client for client in self.document["clients"] if client["clientId"] not in BUILT_IN_CLIENTS]
        users = [user["username"] for user in self.document["users"] if "serviceAccountClientId" not in user]
        for username in users:
            browser = UserAgent(self.server, username)
            for client in clients:
                results = {scope: self.code_flow(client, browser, scope) for scope in self.scopes(client)}
                yield from lines({"client": client["clientId"], "user": username}, results)
        for client in clients:
            results = {scope: self.client_credentials(client, scope) for scope in self.scopes(client)}
            yield from lines({"client": client["clientId"]}, results)


def lines(case, results):
    """Yields a line for each scope in `results`."""
    first = next(iter(results.values()))
    for scope, result in results.items():
        if result is first or "refused" in result:
            body = {"result": result}
        else:
            body = {"patch": merge_patch(first, result)}
        sorted_body = json.loads(json.dumps(body, sort_keys=True))
        yield json.dumps({**case, "scope": scope, **sorted_body}, ensure_ascii=False, separators=(",", ":"))


def main():
    server_url, realm_file = sys.argv[1:]
    realm = Realm(Server(server_url), json.loads(Path(realm_file).read_bytes()))
    sys.stdout.reconfigure(encoding="utf-8")
    for line in realm.record():
        print(line)


if __name__ == "__main__":
    main()
