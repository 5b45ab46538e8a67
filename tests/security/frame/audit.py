"""Every management route leaves a record, and each tenant reads only its own."""

import json
import subprocess
import sys

from client import (
    PASSWORD,
    PORTS,
    SOURCE,
    bind,
    fill,
    media_types,
    ok,
    operations,
    proxied,
    records,
    send,
    tenant,
    until,
)  # fmt: skip

# The documents give the reasons. Pages and OAuth's endpoints, which are not below /v1/, are left out here.
EXEMPT = {
    "check", "simulate", "who_can", "what_can", "on_which", "narrow", "create_vm_token", "note_standing", "get_key",
    "put_key", "delete_key", "get_join_plan", "hello", "register_installer", "report", "dry_run_plasmavmc",
    "dry_run_flashdns", "probe_joining_machine",
}  # fmt: skip
# They take no token, so only their success is recorded.
PUBLIC = {"bootstrap", "sign_in", "join", "reissue_certificate", "claim_token"}


def every_route(token, powerdns):
    sent, exempt, public = {}, set(), set()
    for service, method, path, operation in operations():
        name, responses = operation["operationId"], operation["responses"]
        exports = "101" in responses or "application/octet-stream" in media_types(responses.get("200", {}))
        if method == "GET" and not exports:
            continue
        if operation.get("x-audit-exempt"):
            if service != "aegis" or path.startswith("/v1/"):
                exempt.add(name)
        elif operation.get("security") == []:
            public.add(name)
        else:
            headers = {"X-Request-Id": f"{service}.{name}", **powerdns}
            status, _ = send(method, proxied(service, fill(path, project="default")), token, {}, headers)
            sent[f"{service}.{name}"] = status
    assert exempt == EXEMPT, exempt ^ EXEMPT
    assert public == PUBLIC, public ^ PUBLIC
    assert len(sent) > 150, sent
    try:
        until("each has a record", lambda: set(sent) <= {record["request_id"] for record in records()})
    finally:
        print("without a record:", set(sent) - {record["request_id"] for record in records()})
    for record in records():
        if status := sent.get(record["request_id"]):
            assert (record["actor_name"], record["address"]) == ("shop", SOURCE), record
            assert (record["result"] == "success") == (status < 300), (status, record)
    assert {"bootstrap", "sign_in"} <= {record.get("operation") for record in records()}


def changes(token, key, powerdns):
    ok("POST", "/v1/projects/shop/vms", token, {"name": "web", "image": "tiny", "user_data": "#!/bin/sh\n# " + PASSWORD})
    ok("DELETE", "/v1/projects/%73hop/vms/%77eb", token)
    ok("POST", "/v1/projects/shop/service-accounts", token, {"name": "robot"})
    ok("POST", "/v1/databases", body={"name": "orders", "project": "shop"})
    ok("PUT", "/v1/databases/orders/keys/a", token, b"value")
    zone = "shop.hearth.internal"
    rrset = {"name": f"a.{zone}.", "type": "A", "ttl": 60, "changetype": "REPLACE", "records": [{"content": "192.0.2.1"}]}
    ok("PATCH", f"/api/v1/servers/localhost/zones/{zone}.", body={"rrsets": [rrset]}, headers=powerdns)
    update = f"server 127.0.0.1 5300\nzone {zone}\nupdate add b.{zone} 60 A 192.0.2.2\nsend\n"
    subprocess.run(["nsupdate", "-v", "-y", f"{key['algorithm']}:acme:{key['secret']}"], input=update.encode(), check=True)
    found = [(one["operation"], one["target"], one["result"]) for one in records("project=shop&actor=shop", token)]
    assert sorted(one for one in found if one[0] != "create_service_account") == [
        ("create_key", "tsig-key/acme.", "success"),
        ("create_vm", "vm/web", "success"),
        ("delete_vm", "vm/web", "success"),
        ("dynamic_update", f"zone/{zone}", "success"),
        ("powerdns_patch_zone", f"zone/{zone}", "success"),
    ], found
    for query, actions in [
        ("resource=vm/web", ["vmc.vm.delete", "vmc.vm.create"]),
        ("resource=robot", ["iam.serviceaccount.create"]),
        ("resource=database/orders", ["db.database.create"]),
        ("resource=vm/we", []),
        ("until_s=1", []),
    ]:
        assert [one["action"] for one in records(f"project=shop&{query}", token)] == actions, query
    ok("POST", "/v1/tokens", body={})
    assert "create_token" in {record.get("operation") for record in records("result=success")}


def dry_runs(shop):
    record = {"name": "www.shop.hearth.internal", "type": "A", "data": "192.0.2.1"}
    for index, (service, method, path, body) in enumerate([
        ("plasmavmc", "POST", "/v1/projects/default/vms", {"name": "web", "image": "tiny"}),
        ("plasmavmc", "DELETE", "/v1/ip-pools/public", None),
        ("flashdns", "POST", "/v1/zones/default.hearth.internal/records", record),
    ]):  # fmt: skip
        allowed = {
            "plasmavmc": {"path": "/v1/projects/shop/security-groups", "body": {"name": "tried"}},
            "flashdns": {"path": "/v1/zones/shop.hearth.internal/records", "body": record},
        }[service]
        ids = [f"tried-{index}", f"real-{index}"]
        run = {"requests": [{"method": "POST", **allowed}, {"method": method, "path": path, "body": body}]}
        responses = ok("POST", f"/v1/dry-run/{service}", shop, run, headers={"X-Request-Id": ids[0]})["responses"]
        assert responses[0]["status"] < 300, responses
        send(method, proxied(service, path), shop, body, {"X-Request-Id": ids[1]})
        until("both are recorded", lambda ids=ids: set(ids) <= {one["request_id"] for one in records()})
        [tried], [real] = ([one for one in records() if one["request_id"] == wanted] for wanted in ids)
        assert (tried["result"], tried["detail"]) == ("denied", "dry run"), tried
        for field in ["actor", "address", "action", "operation", "target", "project_id", "result", "status"]:
            assert tried.get(field) == real.get(field), (tried, real)


def isolation(shop):
    old, owner = tenant("rival")
    assert send("DELETE", "/v1/projects/rival/vms/web", shop)[0] == 404
    until("the denial is recorded", lambda: records("project=rival&result=denied&action=vmc.vm.delete&actor=shop", owner))
    for query, status in [("", 403), ("?project=rival", 404), (f"?project={old}", 404), ("/records?from=0", 403)]:
        assert send("GET", f"/v1/audit{query}", shop)[0] == status, query
    ok("DELETE", "/v1/projects/rival")
    new = ok("POST", "/v1/projects", body={"name": "rival"})["id"]
    bind("user/shop", "admin", "project/rival")
    assert {record["project_id"] for record in records("project=rival", shop)} == {new}
    assert send("GET", f"/v1/audit?project={old}", shop)[0] == 404
    assert records(f"project={old}&result=denied")


def main():
    if sys.argv[1:] == ["without-aegis"]:
        ok("POST", "/v1/projects/default/vms", body={"name": "unseen", "image": "tiny"}, port=PORTS["plasmavmc"])
        ok("POST", "/v1/projects/default/security-groups", body={"name": "unseen"}, port=PORTS["plasmavmc"])
        return
    _, token = tenant("shop")
    key = ok("POST", "/services/flashdns/v1/keys", token, {"name": "acme", "project": "shop"})
    powerdns = {"X-API-Key": f"acme:{key['secret']}"}
    until("the key is served", lambda: send("GET", "/api/v1/servers", headers=powerdns)[0] == 200)
    changes(token, key, powerdns)
    send("DELETE", f"/v1/keys/{token}", token)
    dry_runs(token)
    every_route(token, powerdns)
    isolation(token)
    log = json.dumps(records())
    assert not any(secret in log for secret in [PASSWORD, token.split(".")[-1], key["secret"]])


main()
