"""A strict Redfish service (DMTF DSP0266) with the deviations of real BMCs as options.

Usage: mock.py PORT CERTIFICATE KEY STATE

STATE is a JSON file. It is read before each request and written before the response, so a test changes and inspects the BMC through
that file. Its keys:

  username, password   the one account
  systems              by id: `power`, `resets` (allowable reset types), `boot`, `boots` (the sources it has booted from), and options:
                       `action_info`  lists the reset types in an ActionInfo resource
                       `sources`      the allowable boot sources
                       `settings`     takes the boot override only in a settings resource
                       `weak_etag`    issues weak ETags and compares strongly
                       `racing_etag`  has another ETag by the time of each PATCH
                       `ignore_patch` responds 200 to a PATCH without applying it
  sessions, max_sessions, basic, failed_logins
  requests             every request so far
  override             [status, headers, body] for every authenticated request but a logout
"""

from __future__ import annotations

import base64
import hashlib
import json
import secrets
import ssl
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

Json = dict[str, Any]
Reply = tuple[int, dict[str, str], Any]

ROOT = "/redfish/v1/"
SESSIONS = "/redfish/v1/SessionService/Sessions"
SYSTEMS = "/redfish/v1/Systems"
SOURCES = ["None", "Pxe", "Hdd", "Cd"]


def error(status: int, message_id: str, message: str) -> Reply:
    info = {"MessageId": f"Base.1.8.{message_id}", "Message": message, "Resolution": "Correct the request."}
    general = "A general error has occurred. See ExtendedInfo for more information."
    return status, {}, {"error": {"code": "Base.1.8.GeneralError", "message": general, "@Message.ExtendedInfo": [info]}}


def etag(system: Json) -> str:
    digest = hashlib.sha256(json.dumps([system["power"], system["boot"]], sort_keys=True).encode())
    return f'"{digest.hexdigest()[:8]}"'


def describe(path: str, system: Json) -> Json:
    reset: Json = {"target": f"{path}/Actions/ComputerSystem.Reset"}
    if system.get("action_info"):
        reset["@Redfish.ActionInfo"] = f"{path}/ResetActionInfo"
    else:
        reset["ResetType@Redfish.AllowableValues"] = system["resets"]
    sources = {"BootSourceOverrideTarget@Redfish.AllowableValues": system.get("sources", SOURCES)}
    resource = {
        "@odata.id": path,
        "@odata.type": "#ComputerSystem.v1_13_0.ComputerSystem",
        "Id": path.rsplit("/", 1)[1],
        "Name": "System",
        "Manufacturer": "Mock",
        "Model": "R1",
        "SerialNumber": None,
        "PowerState": system["power"],
        "Boot": system["boot"] | sources,
        "Actions": {"#ComputerSystem.Reset": reset},
    }
    if system.get("settings"):
        resource["@Redfish.Settings"] = {"SettingsObject": {"@odata.id": f"{path}/Settings"}}
    return resource


def reset_system(system: Json, reset_type: str) -> Reply:
    if reset_type not in system["resets"]:
        return error(400, "ActionParameterNotSupported", f"The reset type {reset_type} is not supported.")
    if system["power"] != ("Off" if reset_type in ("On", "ForceOn") else "On"):
        return error(409, "ResourceInUse", f"The system is {system['power']}.")
    if reset_type in ("ForceOff", "GracefulShutdown"):
        # It is off only after the next read.
        system["power"] = "PoweringOff"
        return 204, {}, None
    boot = system["boot"]
    enabled = boot["BootSourceOverrideEnabled"]
    system["power"] = "On"
    system["boots"].append("default" if enabled == "Disabled" else boot["BootSourceOverrideTarget"])
    if enabled == "Once":
        boot["BootSourceOverrideEnabled"] = "Disabled"
    return 204, {}, None


class Handler(BaseHTTPRequestHandler):
    state: Json
    body: Json

    def handle_any(self) -> None:
        state_file = Path(sys.argv[4])
        self.state = json.loads(state_file.read_text())
        self.state["requests"].append(f"{self.command} {self.path}")
        text = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        self.body = json.loads(text or "{}")
        if text and self.headers["Content-Type"] != "application/json":
            status, headers, body = error(415, "UnrecognizedRequestBody", "The body is not JSON.")
        else:
            status, headers, body = self.route()
        state_file.write_text(json.dumps(self.state))
        content = b"" if body is None else json.dumps(body).encode()
        self.send_response(status)
        standard = {"OData-Version": "4.0", "Content-Type": "application/json", "Content-Length": str(len(content))}
        for name, value in (standard | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PATCH = do_DELETE = handle_any

    def route(self) -> Reply:
        request = (self.command, self.path)
        if request == ("GET", ROOT):
            # The trailing slash causes a redirect.
            return 200, {}, {"Systems": {"@odata.id": f"{SYSTEMS}/"}, "Links": {"Sessions": {"@odata.id": SESSIONS}}}
        if request == ("POST", SESSIONS):
            return self.log_in()
        if not self.is_authenticated():
            self.state["failed_logins"] += 1
            return error(401, "NoValidSession", "There is no valid session.")
        if self.command == "DELETE" and self.state["sessions"].pop(self.path, None):
            return 204, {}, None
        if override := self.state.get("override"):
            return override[0], override[1], override[2]
        if request == ("GET", f"{SYSTEMS}/"):
            return 308, {"Location": SYSTEMS}, None
        collection, _, skip = self.path.partition("?$skip=")
        if (self.command, collection) == ("GET", SYSTEMS):
            return self.page(int(skip or "0"))
        name, _, rest = self.path.removeprefix(f"{SYSTEMS}/").partition("/")
        if name in self.state["systems"]:
            return self.route_system(f"{SYSTEMS}/{name}", self.state["systems"][name], rest)
        return error(404, "ResourceMissingAtURI", f"The resource at {self.path} was not found.")

    def log_in(self) -> Reply:
        if self.body != {"UserName": self.state["username"], "Password": self.state["password"]}:
            self.state["failed_logins"] += 1
            return error(401, "PropertyValueError", f"The value {self.body.get('Password')} is not valid.")
        if len(self.state["sessions"]) >= self.state["max_sessions"]:
            return error(503, "SessionLimitExceeded", "The session limit is exceeded.")
        path, token = f"{SESSIONS}/{secrets.token_hex(4)}", secrets.token_hex(16)
        self.state["sessions"][path] = token
        return 201, {"X-Auth-Token": token, "Location": f"https://{self.headers['Host']}{path}"}, {"@odata.id": path}

    def is_authenticated(self) -> bool:
        if self.headers["X-Auth-Token"] in self.state["sessions"].values():
            return True
        pair = base64.b64encode(f"{self.state['username']}:{self.state['password']}".encode()).decode()
        return bool(self.state["basic"]) and self.headers["Authorization"] == f"Basic {pair}"

    def page(self, skip: int) -> Reply:
        """One member per page."""
        names = sorted(self.state["systems"])
        page = {"Members@odata.count": len(names), "Members": [{"@odata.id": f"{SYSTEMS}/{names[skip]}"}]}
        if skip + 1 < len(names):
            page["Members@odata.nextLink"] = f"{SYSTEMS}?$skip={skip + 1}"
        return 200, {}, page

    def route_system(self, path: str, system: Json, rest: str) -> Reply:
        headers = {"ETag": ("W/" if system.get("weak_etag") else "") + etag(system)}
        request = (self.command, rest)
        if request == ("GET", ""):
            resource = describe(path, system)
            if system["power"] == "PoweringOff":
                system["power"] = "Off"
            return 200, headers, resource
        if request == ("GET", "Settings"):
            return 200, headers, {"Boot": system["boot"]}
        if request == ("GET", "ResetActionInfo"):
            return 200, {}, {"Parameters": [{"Name": "ResetType", "Required": True, "AllowableValues": system["resets"]}]}
        if request == ("POST", "Actions/ComputerSystem.Reset"):
            return reset_system(system, self.body["ResetType"])
        if request == ("PATCH", "Settings" if system.get("settings") else ""):
            return self.patch(system)
        return error(405, "OperationNotAllowed", "The method is not allowed on this resource.")

    def patch(self, system: Json) -> Reply:
        if self.headers["If-Match"] is None:
            return error(428, "PreconditionRequired", "A precondition header is required.")
        if self.headers["If-Match"] != ("*" if system.get("racing_etag") else etag(system)):
            return error(412, "PreconditionFailed", "The ETag does not match.")
        if list(self.body) != ["Boot"] or not self.body["Boot"].keys() <= system["boot"].keys():
            return error(400, "PropertyUnknown", "A property is not known.")
        if system.get("ignore_patch"):
            return 200, {}, {}
        system["boot"] |= self.body["Boot"]
        return 204, {}, None


def main() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(sys.argv[2], sys.argv[3])
    server = HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
