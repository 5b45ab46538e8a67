"""Receives mail (aiosmtpd) and HTTP requests, prints each as a line of JSON, and rejects DNS NOTIFY."""

import email
import email.policy
import json
import os
import socket
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from aiosmtpd.controller import Controller

address, outage_file = sys.argv[1:]


def record(channel, text):
    os.write(1, json.dumps([channel, text]).encode() + b"\n")


class Mail:
    async def handle_DATA(self, server, session, envelope):
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        record("mail", f"{envelope.rcpt_tos} {message['subject']}\n{message.get_content()}")
        return "250 OK"


class Http(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        is_down = os.path.exists(outage_file)
        record("refused" if is_down else self.path.split("/")[1], f"{self.command} {self.headers}{body}")
        self.send_response_only(503 if is_down else 204)
        self.end_headers()

    def do_GET(self):
        self.do_POST()


Controller(Mail(), hostname=address, port=2525, server_hostname="localhost", ready_timeout=60).start()
threading.Thread(target=ThreadingHTTPServer((address, 2580), Http).serve_forever, daemon=True).start()
dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind((address, 2553))
record("ready", "")
while True:
    query, client = dns.recvfrom(4096)
    dns.sendto(query[:2] + bytes([query[2] | 0x80, 5]) + query[4:], client)
