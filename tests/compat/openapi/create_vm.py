"""Uploads an image and creates a VM with the package `hearth_client`, made by openapi-python-client.

Usage: create_vm.py URL CA_FILE IMAGE_FILE, with the bearer token in $TOKEN.
"""

import hashlib
import os
import ssl
import sys
from pathlib import Path

from hearth_client import AuthenticatedClient
from hearth_client.api.images import import_project_image
from hearth_client.api.vms import create_vm, list_vms
from hearth_client.models import ErrorBody, VmCreate
from hearth_client.types import File

url, ca, image = sys.argv[1], sys.argv[2], Path(sys.argv[3])
client = AuthenticatedClient(url, token=os.environ["TOKEN"], verify_ssl=ssl.create_default_context(cafile=ca))

with image.open("rb") as payload:
    digest = hashlib.sha256(image.read_bytes()).hexdigest()
    uploaded = import_project_image.sync("default", "uploaded", client=client, sha256=digest, body=File(payload))
assert not isinstance(uploaded, ErrorBody) and uploaded.sha256 == digest, uploaded

request = VmCreate(name="generated", image="uploaded")
first, repeated = (create_vm.sync("default", client=client, body=request, idempotency_key="once") for _ in range(2))
assert not isinstance(first, ErrorBody), first
assert repeated.id == first.id, repeated

duplicate = create_vm.sync("default", client=client, body=request)
assert isinstance(duplicate, ErrorBody) and duplicate.error.kind == "already_exists", duplicate
assert [vm.name for vm in list_vms.sync("default", client=client, limit=10).items] == ["generated"]
print(first.id)
