"""Every route refuses an oversized body at once, and one project cannot take all streams."""

from client import PORTS, PROXY, begin, fill, operations, proxied, send, tenant, until

for service, method, template, operation in operations():
    limit = operation["x-max-body-bytes"] if "requestBody" in operation else 1 << 20
    path = fill(template, project="default")
    for port, target in [(PORTS[service], path), (PROXY, proxied(service, path))]:
        # No byte of the body is sent.
        status, body = send(method, target, headers={"Content-Length": limit + 1}, port=port)
        assert status == 413, (method, target, status, body)

# Clients that send everything before they read, with and without a length.
for path in ["/v1/projects/default/vms", "/v1/users", "/v1/zones", "/v1/databases"]:
    for body in [b" " * (5 << 20), iter([b" " * (1 << 20)] * 2)]:
        status, answer = send("POST", path, body=body)
        assert (status, answer["error"]["kind"]) == (413, "invalid_argument"), (path, answer)
assert send("POST", "/scim/v2/Users", headers={"Content-Length": 5 << 20})[0] == 413

tokens = {name: tenant(name)[1] for name in ["greedy", "modest"]}
streams = []


def follow(project):
    connection = begin("GET", f"/v1/projects/{project}/events", tokens[project])
    streams.append(connection)
    return connection.getresponse().status


assert [follow("greedy") for _ in range(101)] == [200] * 100 + [429]
assert follow("modest") == 200
streams[0].close()
until("a closed stream makes room", lambda: follow("greedy") == 200)
