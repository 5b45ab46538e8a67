"""provider.py HOST DIRECTORY: an OpenID provider that signs everybody in as one subject, for a client that knows its secret."""

import base64
import json
import secrets
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlencode, urlsplit

from authlib.jose import JsonWebKey, jwt

HOST, DIRECTORY = sys.argv[1:]
PORT = 9444
ISSUER = f"https://{HOST}:{PORT}"
CLIENT, SECRET, SUBJECT = "hearth", "provider-secret", "248289761001"
KEY = JsonWebKey.generate_key("EC", "P-256", {"kid": "one"}, is_private=True)
DOCUMENTS = {
    "/.well-known/openid-configuration": {
        "issuer": ISSUER,
        "jwks_uri": f"{ISSUER}/keys",
        "authorization_endpoint": f"{ISSUER}/authorize",
        "token_endpoint": f"{ISSUER}/token",
    },
    "/keys": {"keys": [KEY.as_dict()]},
}
nonces = {}


class Handler(BaseHTTPRequestHandler):
    def respond(self, status, document, location=None):
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        if location:
            self.send_header("Location", location)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        url = urlsplit(self.path)
        if url.path != "/authorize":
            return self.respond(200 if url.path in DOCUMENTS else 404, DOCUMENTS.get(url.path))
        query, code = dict(parse_qsl(url.query)), secrets.token_hex()
        nonces[code] = query["nonce"]
        return self.respond(303, None, query["redirect_uri"] + "?" + urlencode({"code": code, "state": query["state"]}))

    def do_POST(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        if self.headers["Authorization"] != "Basic " + base64.b64encode(f"{CLIENT}:{SECRET}".encode()).decode():
            return self.respond(401, {"error": "invalid_client"})
        now = int(time.time())
        claims = {"iss": ISSUER, "sub": SUBJECT, "aud": CLIENT, "nonce": nonces.pop(form["code"])}
        claims |= {"iat": now, "auth_time": now, "exp": now + 300}
        token = jwt.encode({"alg": "ES256", "kid": "one"}, claims, KEY).decode()
        return self.respond(200, {"id_token": token, "access_token": secrets.token_hex(), "token_type": "Bearer"})


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(f"{DIRECTORY}/server.crt", f"{DIRECTORY}/server.key")
server = ThreadingHTTPServer((HOST, PORT), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
