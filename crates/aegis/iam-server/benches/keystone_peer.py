"""How long OpenStack Keystone takes to say whose a token is, with its roles: in one process, without HTTP, on SQLite, with its cache."""

import os
import subprocess
import sys
import tempfile
import time

with tempfile.TemporaryDirectory() as folder:
    with open(f"{folder}/keystone.conf", "w") as conf:
        conf.write(
            f"[DEFAULT]\nlog_file={folder}/log\n[database]\nconnection=sqlite:///{folder}/db\n"
            f"[fernet_tokens]\nkey_repository={folder}/keys\n[fernet_receipts]\nkey_repository={folder}/keys\n"
            "[cache]\nenabled=true\nbackend=oslo_cache.dict\n"
        )
    manage = [os.path.join(os.path.dirname(sys.executable), "keystone-manage"), "--config-dir", folder]
    owner = f"--keystone-user {os.getuid()} --keystone-group {os.getgid()}"
    for step in ("db_sync", f"fernet_setup {owner}", "bootstrap --bootstrap-password secret"):
        subprocess.run(manage + step.split(), check=True, capture_output=True)

    os.environ["OS_KEYSTONE_CONFIG_DIR"] = folder
    from keystone.server.wsgi import initialize_public_application

    client = initialize_public_application().test_client()
    admin = {"name": "admin", "domain": {"id": "default"}}
    identity = {"methods": ["password"], "password": {"user": {**admin, "password": "secret"}}}
    signed_in = client.post("/v3/auth/tokens", json={"auth": {"identity": identity, "scope": {"project": admin}}})
    token = signed_in.headers["X-Subject-Token"]
    times = []
    for _ in range(300):
        begun = time.perf_counter()
        answer = client.get("/v3/auth/tokens?nocatalog", headers={"X-Auth-Token": token, "X-Subject-Token": token})
        times.append((time.perf_counter() - begun) * 1e6)
        assert answer.status_code == 200
    times.sort()
    print(f"Keystone, whose token it is: p50 {times[150]:.1f} us, p99 {times[296]:.1f} us")
