"""Opens every kind of stream, revokes the access in every way, and expects all of them to break off."""

import base64
import http.client
import select
import sys
import time

from client import (
    ADMIN,
    PASSWORD,
    api_key,
    begin,
    bind,
    create_user,
    media_types,
    ok,
    operations,
    records,
    send,
    sign_in,
    until,
)  # fmt: skip

LIMIT_S = int(sys.argv[1])
SHOP = "/v1/projects/shop"
VM = f"{SHOP}/vms/web"
ZONE = "/v1/zones/shop.hearth.internal"
NODE = ok("GET", "/v1/nodes")["items"][0]["name"]
BACKUP = ok("GET", f"{SHOP}/backups")["items"][0]["id"]
POLICY_VIOLATION = (1008).to_bytes(2, "big")

WEBSOCKETS = {"open_console": f"{VM}/console", "open_vnc": f"{VM}/vnc", "back_up_vm": f"{VM}/backup?volume=noise&name=USER"}
DOWNLOADS = {
    "follow_events": f"{SHOP}/events",
    "download_volume": f"{SHOP}/volumes/down/contents",
    "download_backup": f"{SHOP}/backups/{BACKUP}/contents",
    "read_guest_file": f"{VM}/file?path=/dev/zero",
}
UPLOADS = {
    "upload_volume": f"PUT {SHOP}/volumes/up/contents",
    "import_vm": f"POST {SHOP}/vm-imports",
    "sync_import": f"POST {VM}/import/disks/0/changes",
    "cut_over_import": f"POST {VM}/import/cutover",
    "write_guest_file": f"PUT {VM}/file?path=/tmp/upload",
    "import_project_image": f"PUT {SHOP}/images/USER",
    "import_image": "PUT /v1/images/public-USER",
    "import_zone": f"PUT {ZONE}/file",
    "import_zone_files": f"POST {ZONE}/import",
    "migrate_zone": f"POST {ZONE}/migrate",
    "put_release": "PUT /v1/releases/0123456789abcdef",
    "put_node_release": f"PUT /v1/machines/{NODE}/releases/0123456789abcdee",
    "set_logo": "PUT /v1/sign-in-settings/logo",
    "import_users": "POST /v1/user-imports",
}
# Here they fit into the socket's buffer. hearth-api's tests cut such a response.
IN_MEMORY = {"export_zone", "powerdns_export_zone", "get_support_bundle"}
# At most 1 MiB.
DATABASE_VALUES = {"get_key", "put_key"}


def check_completeness():
    declared = set()
    for _, _, _, operation in operations():
        name, responses = operation["operationId"], operation["responses"]
        types = media_types(responses.get("200", {})) | media_types(operation.get("requestBody", {}))
        short = ("application/json", "application/x-www-form", "application/openmetrics", "text/plain", "text/html")
        if "101" in responses or not all(one.startswith(short) for one in types):
            assert operation.get("x-stream") or name in DATABASE_VALUES, f"{name} is not declared as a stream"
        if operation.get("x-stream"):
            declared.add(name)
    tested = {*WEBSOCKETS, *DOWNLOADS, *UPLOADS, *IN_MEMORY, "start_exec", "get_exec", "export_vm"}
    assert declared == tested, declared ^ tested


def websocket(path, token):
    key = base64.b64encode(bytes(16))
    headers = {"Connection": "upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": 13, "Sec-WebSocket-Key": key}
    connection = begin("GET", path, token, headers=headers)
    response = connection.getresponse()
    assert response.status == 101, (path, response.read())

    def ended():
        data = response.fp.read()
        connection.close()
        assert len(data) < 24 << 20 if "backup" in path else POLICY_VIOLATION in data[-125:], (path, data[-125:])

    return ended


def download(path, token):
    connection = begin("GET", path, token)
    response = connection.getresponse()
    assert response.status == 200, (path, response.read())

    def ended():
        try:
            for _ in range(64):
                if not response.read(1 << 20):
                    assert response.length, f"{path} looks complete"
                    return
        except (http.client.IncompleteRead, ConnectionError):
            return
        finally:
            connection.close()
        raise AssertionError(f"{path} goes on")

    return ended


def is_answered(connection):
    """Consumes TLS's session tickets, which also make the socket readable."""
    if not select.select([connection.sock], [], [], 0)[0]:
        return None
    connection.sock.settimeout(0.01)
    try:
        return connection.sock.recv(4096)
    except TimeoutError:
        return None
    finally:
        connection.sock.settimeout(60)


def transfers():
    return [one for one in ok("GET", f"{SHOP}/operations?limit=1000")["items"] if one["state"] == "running"]


def check(user, token, revoke, prefix="/"):
    pid = ok("POST", f"{VM}/exec", token, {"command": ["sleep", "600"], "timeout_s": 600})["pid"]
    waiting = {}
    for name, line in UPLOADS.items():
        method, path = line.replace("USER", user).split()
        if path.startswith(prefix):
            waiting[name] = begin(method, path, token, b" ", {"Content-Length": 100_000})
    streams = [websocket(path.replace("USER", user), token) for path in WEBSOCKETS.values()]
    streams += [download(path, token) for path in DOWNLOADS.values()]
    # It waits for the backup.
    waiting["export_vm"] = begin("GET", f"{VM}/export", token)
    waiting["get_exec"] = begin("GET", f"{VM}/exec/{pid}?wait_s=20", token)
    until("the transfers run", lambda: len(transfers()) >= 3)
    for name, connection in waiting.items():
        answer = is_answered(connection)
        assert answer is None, (name, answer)
    assert "download_disk" in {one["kind"] for one in transfers()}, "the backup ended before the revocation"

    revoke()
    revoked = time.monotonic()
    if prefix == "/":
        until("the transfers end, although nothing is read", lambda: not transfers(), LIMIT_S)
        until("the command is killed", lambda: ok("GET", f"{VM}/exec/{pid}")["state"] == "killed", LIMIT_S)
    for name, connection in waiting.items():
        response = connection.getresponse()
        assert response.status in (401, 403, 404), (name, response.status, response.read())
        connection.close()
    for ended in streams:
        ended()
    elapsed = time.monotonic() - revoked
    print(f"{user}: all streams ended in {elapsed:.1f} s")
    assert elapsed < LIMIT_S
    recorded = {record.get("operation") for record in records(f"actor={user}&result=success")}
    assert recorded >= {*WEBSOCKETS, "start_exec", "download_volume", "download_backup", "read_guest_file"}, recorded


def revocation(kind):
    create_user(kind)
    user = f"/v1/users/{kind}"
    if kind == "membership":
        ok("PUT", "/v1/groups/staff", body={"members": [f"user/{kind}"]})
    binding = bind("group/staff" if kind == "membership" else f"user/{kind}", "admin", "root")
    token = sign_in(kind)["access_token"]
    session = ok("GET", f"{user}/sessions", token)["items"][0]["id"]
    key = api_key(kind)
    request = {
        "session": ("DELETE", f"{user}/sessions/{session}", token),
        "key": ("DELETE", f"/v1/keys/{key['key']['id']}"),
        "disabled": ("PATCH", user, ADMIN, {"disabled": True}),
        "password": ("PATCH", user, ADMIN, {"password": PASSWORD + " again"}),
        "deleted": ("DELETE", user),
        "binding": ("DELETE", f"/v1/bindings/{binding}"),
        "membership": ("PUT", "/v1/groups/staff", ADMIN, {"members": []}),
        "project": ("DELETE", f"{SHOP}?force=true"),
    }[kind]
    check(kind, key["secret"] if kind == "key" else token, lambda: ok(*request), SHOP if kind == "project" else "/")


check_completeness()
assert send("PUT", f"{SHOP}/volumes/up/contents?raw=true", headers={"Content-Length": 9 << 20})[0] == 413
for one in ["session", "key", "disabled", "password", "deleted", "binding", "membership", "project"]:
    revocation(one)
