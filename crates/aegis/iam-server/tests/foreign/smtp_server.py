"""An SMTP server (aiosmtpd) that requires STARTTLS and a password, and prints each message as a line of JSON."""

import email
import email.policy
import json
import ssl
import sys

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult


class Printer:
    async def handle_DATA(self, server, session, envelope):
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        fields = {"to": envelope.rcpt_tos, "from": message["from"], "subject": message["subject"]}
        print(json.dumps({**fields, "body": message.get_content()}), flush=True)
        return "250 OK"


def authenticate(server, session, envelope, mechanism, login):
    return AuthResult(success=(login.login, login.password.decode()) == (b"aegis", password), handled=False)


port, certificate, key, password = sys.argv[1:]
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(certificate, key)
Controller(
    Printer(),
    hostname="127.0.0.1",
    port=int(port),
    server_hostname="localhost",
    ready_timeout=60,
    tls_context=tls,
    require_starttls=True,
    authenticator=authenticate,
    auth_required=True,
).start()
print("{}", flush=True)
sys.stdin.read()
