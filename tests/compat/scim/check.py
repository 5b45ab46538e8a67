"""Runs scim2-tester against a SCIM server and prints each result as a line of JSON. The token is read from standard input."""

import json
import ssl
import sys

from httpx2 import Client
from scim2_client.engines.httpx2 import SyncSCIMClient
from scim2_tester import check_server

url, ca = sys.argv[1:]
http = Client(
    base_url=url,
    headers={"Authorization": f"Bearer {sys.stdin.read()}"},
    verify=ssl.create_default_context(cafile=ca),
    trust_env=False,
    timeout=60,
)
for result in check_server(SyncSCIMClient(http), seed=1):
    print(json.dumps({"status": result.status.name, "title": result.title, "reason": result.reason}))
