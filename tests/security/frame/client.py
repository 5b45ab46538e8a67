"""A REST client that can leave a request half sent, and the operations of all OpenAPI documents."""

import http.client
import json
import os
import pathlib
import re
import ssl
import time

ADMIN = os.environ["KEY"]
PASSWORD = "a long phrase for these tests"
PROXY = 8440
PORTS = {"aegis": 8443, "plasmavmc": 8444, "flashdns": 8081, "flaredb": 8448, "kindling": 8445, "monitor": 8450}
# Not the address that the proxy connects from.
SOURCE = "127.0.0.77"
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.load_verify_locations(os.environ["CA"])


def operations():
    for file in sorted((pathlib.Path(__file__).resolve().parents[3] / "openapi").glob("*.json")):
        for path, item in json.loads(file.read_text())["paths"].items():
            for method, operation in item.items():
                yield file.stem, method.upper(), path, operation


def fill(path, **values):
    values = {"server": "localhost", **values}
    return re.sub(r"\{(\w+)\}", lambda found: values.get(found[1], "ghost"), path)


def proxied(service, path):
    return f"/services/{'flaredb-gateway' if service == 'flaredb' else service}{path}"


def media_types(message):
    return set(message.get("content", {}))


def begin(method, path, token=ADMIN, body=None, headers=(), port=PROXY):
    connection = http.client.HTTPSConnection("127.0.0.1", port, context=TLS, timeout=60, source_address=(SOURCE, 0))
    headers = {"Content-Type": "application/json", **dict(headers)}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body, headers)
    return connection


def send(*request, **options):
    connection = begin(*request, **options)
    response = connection.getresponse()
    body = response.read()
    connection.close()
    return response.status, json.loads(body) if body.startswith(b"{") else body


def ok(*request, **options):
    status, body = send(*request, **options)
    assert status < 300, (request[:2], status, body)
    return body


def until(what, condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.1)


def bind(subject, role, on):
    return ok("POST", "/v1/bindings", body={"subject": subject, "role": role, "on": on})["id"]


def create_user(name):
    ok("POST", "/v1/users", body={"name": name, "password": PASSWORD})


def sign_in(user):
    return ok("POST", "/v1/sessions", body={"username": user, "password": PASSWORD})


def api_key(user):
    """Returns once every service knows the key, and so all earlier changes of the policy."""
    form = f"grant_type=refresh_token&client_id=hearth-cli&audience=hearth-credentials&refresh_token={sign_in(user)['refresh_token']}"
    token = ok("POST", "/oauth2/token", None, form, {"Content-Type": "application/x-www-form-urlencoded"})["access_token"]
    key = ok("POST", "/v1/keys", token, {"name": "tests"})
    for path in ["/v1/images", "/v1/zones", "/v1/databases", "/v1/machines"]:
        until(f"{path} accepts the key", lambda path=path: send("GET", path, key["secret"])[0] != 401)
    return key


def tenant(name):
    """Creates a project and its administrator. Returns the project's ID and the user's API key."""
    project = ok("POST", "/v1/projects", body={"name": name})["id"]
    create_user(name)
    bind(f"user/{name}", "admin", f"project/{name}")
    return project, api_key(name)["secret"]


def records(query="", token=ADMIN):
    return ok("GET", f"/v1/audit?limit=1000&{query}", token)["items"]
