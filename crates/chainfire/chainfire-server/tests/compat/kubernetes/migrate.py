"""Moves a kube-apiserver's data from etcd to Chainfire and back, with kubeadm's command lines and certificates.

Usage, in an empty directory and a network namespace of its own: migrate.py CHAINFIRE
"""

import contextlib
import json
import os
import re
import ssl
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

ADDRESS = "10.77.0.1"
HERE = Path.cwd()
CONFIG = f"""
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: {ADDRESS}}}
nodeRegistration: {{name: cp1, criSocket: "unix://{HERE}/unused.sock"}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: VERSION
encryptionAlgorithm: RSA-2048
certificatesDir: {HERE}/pki
etcd: {{local: {{dataDir: {HERE}/etcd}}}}
"""
ETCDCTL = [
    "etcdctl",
    "--command-timeout=120s",
    "--endpoints=https://127.0.0.1:2379",
    "--cacert=pki/etcd/ca.crt",
    "--cert=pki/etcd/healthcheck-client.crt",
    "--key=pki/etcd/healthcheck-client.key",
]
CONFIG_MAPS = "/api/v1/namespaces/demo/configmaps"
WIDGETS = "/apis/example.org/v1/namespaces/demo/widgets"


def run(*command, **environment):
    return subprocess.check_output(command, env=os.environ | environment, text=True)


def flags_of(pod, *phase):
    """The flags in the static pod that kubeadm writes in a phase."""
    dry_run = HERE / "manifests"
    dry_run.mkdir(exist_ok=True)
    run("kubeadm", "init", "phase", *phase, "--config=kubeadm.yaml", "--dry-run", KUBEADM_INIT_DRYRUN_DIR=str(dry_run))
    return re.findall(r"^    - (--\S+)$", (dry_run / f"{pod}.yaml").read_text(), re.MULTILINE)


def until(what, attempt):
    deadline = time.monotonic() + 600
    while True:
        try:
            return attempt()
        except OSError as error:
            assert time.monotonic() < deadline, f"{what}: {error}"
            time.sleep(0.5)


def request(path, body=None, method=None, kind="application/json"):
    headers = {"Authorization": "Bearer admin", "Content-Type": kind}
    data = body and json.dumps(body).encode()
    call = urllib.request.Request(f"https://{ADDRESS}:6443{path}", data, headers, method=method)
    return urllib.request.urlopen(call, context=ssl.create_default_context(cafile="pki/ca.crt"), timeout=120)


def api(*arguments):
    return json.load(request(*arguments))


@contextlib.contextmanager
def serving(command, probe):
    log = Path(Path(command[0]).name + ".log")
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)

    def attempt():
        assert process.poll() is None, f"{command[0]} exited"
        probe()

    try:
        until(command[0], attempt)
        yield
    except BaseException:
        print(log.read_text()[-4000:], file=sys.stderr)
        raise
    finally:
        process.kill()
        process.wait()


def store(command, probe):
    return serving(command, lambda: urllib.request.urlopen(f"http://127.0.0.1:2381{probe}", timeout=60))


def fill():
    api("/api/v1/namespaces", {"metadata": {"name": "demo"}})
    for n in range(30):
        api(CONFIG_MAPS, {"metadata": {"name": f"c{n}"}, "data": {"a": "x" * 500}})
    api(f"{CONFIG_MAPS}/c1", {"data": {"b": "1"}}, "PATCH", "application/merge-patch+json")
    api(f"{CONFIG_MAPS}/c2", None, "DELETE")
    api("/api/v1/namespaces/demo/secrets", {"metadata": {"name": "s"}, "stringData": {"a": "b"}})
    event = {"metadata": {"name": "e"}, "involvedObject": {"kind": "ConfigMap", "namespace": "demo", "name": "c1"}}
    api("/api/v1/namespaces/demo/events", event)
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": "example.org",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    api("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", {"metadata": {"name": "widgets.example.org"}, "spec": spec})
    widget = {"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "w"}, "x": "y" * 1_000_000}
    until("the custom resource", lambda: api(WIDGETS, widget))


def collections():
    groups = ["/apis/" + group["preferredVersion"]["groupVersion"] for group in api("/apis")["groups"]]
    return [
        f"{group}/{resource['name']}"
        for group in ["/api/v1", *groups]
        for resource in api(group)["resources"]
        if "watch" in resource["verbs"]
    ]


def objects(paths, query=""):
    return {
        (path, item["metadata"].get("namespace"), item["metadata"]["name"]): item
        for path in paths
        for item in until(path, lambda path=path: api(path + query))["items"]
    }


def contents():
    found = json.loads(run(*ETCDCTL, "get", "", "--prefix", "-w", "json"))
    return found["header"]["revision"], found["kvs"]


def assert_unchanged(paths, before, revision):
    """Everything is as it was at `revision`, and still is, except what an apiserver rewrites when it starts."""
    assert objects(paths, f"?resourceVersion={revision}&resourceVersionMatch=Exact") == before
    now = objects(paths)
    changed = {key[0].rsplit("/", 1)[1] for key, item in before.items() if now.get(key) != item}
    assert changed <= {"leases", "endpoints", "endpointslices"}, changed


def main(chainfire):
    os.environ["no_proxy"] = "*"
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", f"{ADDRESS}/32", "dev", "lo")
    version = run("kubeadm", "version", "-o", "short").strip()
    Path("kubeadm.yaml").write_text(CONFIG.replace("VERSION", version))
    Path("tokens.csv").write_text("admin,admin,1,system:masters\n")
    run("kubeadm", "init", "phase", "certs", "all", "--config=kubeadm.yaml")
    flags = flags_of("etcd", "etcd", "local")
    apiserver = ["kube-apiserver", *flags_of("kube-apiserver", "control-plane", "apiserver"), "--token-auth-file=tokens.csv"]
    # Debian's etcd 3.4 predates these two; Chainfire gets kubeadm's line as it is.
    etcd = ["etcd", *(flag for flag in flags if not flag.startswith(("--feature-gates", "--watch-progress")))]

    def kubernetes():
        return serving(apiserver, lambda: request("/readyz"))

    with store(etcd, "/health"):
        with kubernetes():
            fill()
            paths = collections()
            revision = contents()[0]
            before = objects(paths, f"?resourceVersion={revision}&resourceVersionMatch=Exact")
        run(*ETCDCTL, "snapshot", "save", "etcd.db")
        stored = contents()
    assert len(before) > 150, len(before)

    run(chainfire, "restore", "etcd.db", *flags)
    with store([chainfire, *flags], "/readyz"):
        urllib.request.urlopen("http://127.0.0.1:2381/livez", timeout=60)
        assert contents() == stored
        with kubernetes():
            assert_unchanged(paths, before, revision)
            watch = request(f"{CONFIG_MAPS}?watch=1&resourceVersion={api(CONFIG_MAPS)['metadata']['resourceVersion']}")
            # An update from a copy that was read before the move.
            updated = api(f"{CONFIG_MAPS}/c1", before["/api/v1/configmaps", "demo", "c1"] | {"data": {"c": "2"}}, "PUT")
            assert json.loads(watch.readline()) == {"type": "MODIFIED", "object": updated}
            revision = contents()[0]
            moved = objects(paths, f"?resourceVersion={revision}&resourceVersionMatch=Exact")
        run(*ETCDCTL, "snapshot", "save", "back.db")

    run("etcdctl", "snapshot", "restore", "back.db", "--data-dir=back")
    with store([*etcd, "--data-dir=back"], "/health"), kubernetes():
        assert_unchanged(paths, moved, revision)
    print(f"kube-apiserver {version}: {len(before)} objects of {len(paths)} kinds are identical on Chainfire, and back on etcd")


if __name__ == "__main__":
    main(sys.argv[1])
