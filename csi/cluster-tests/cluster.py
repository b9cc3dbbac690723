"""The cluster of cluster.sh, fencefs on it, and pods."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from host import TOOLS, TOP

HERE = Path(__file__).parent
STATE = Path(os.environ["FENCEFS_CLUSTER"]) / "state"
NODES = ("node1", "node2")
CHART = TOP / "packaging/helm/fencefs"
HELM_3 = STATE.parent / "tools/helm3/bin/helm"
# The nodes have its images already, and cannot reach it.
REGISTRY = "registry.invalid"
# A build of the real external-provisioner, which then runs in place of the stand-in.
PROVISIONER = os.environ.get("FENCEFS_TEST_PROVISIONER")
# A node's directory with the chart's defaults, and with the manifests.
OF_CHART, OF_MANIFESTS = "/var/lib/kubelet/fencefs", "/var/lib/fencefs"
# Only a failing test waits this long.
PATIENCE = 300
WAIT = f"--timeout={PATIENCE}s"


def cluster(*arguments, text=None, seconds=3 * PATIENCE):
    command = [HERE / "cluster.sh", *arguments]
    done = subprocess.run(command, input=text or "", capture_output=True, text=True, timeout=seconds, check=False)
    if done.returncode != 0:
        raise ChildProcessError(f"{arguments}: exit {done.returncode}: {done.stdout} {done.stderr}")
    return done.stdout.strip()


def on(machine, *command, **options):
    return cluster("run", machine, *command, **options)


def kubectl(*arguments, text=None):
    return on("control", "kubectl", *arguments, text=text)


def helm(*arguments, program="helm"):
    return on("control", program, "--namespace=fencefs", *arguments)


def get(*arguments):
    return json.loads(kubectl("get", *arguments, "-o", "json"))


def eventually(condition):
    """Waits until the condition holds. A command that fails counts as not yet."""
    deadline, last = time.monotonic() + PATIENCE, None
    while time.monotonic() < deadline:
        try:
            if last := condition():
                return last
        except ChildProcessError as error:
            last = error
        time.sleep(1)
    raise AssertionError(f"the condition never held: {last}")


def start_sidecars(node):
    environment = [f"{name}={os.environ[name]}" for name in ("PYTHONPATH", "PYTHONPYCACHEPREFIX")] + [f"FENCEFS_TEST_TOOLS={TOOLS}"]
    detached = 'setsid --fork "$@" </dev/null >>/var/log/sidecars.log 2>&1'
    on(node, "sh", "-c", detached, "sh", "env", *environment, sys.executable, HERE / "sidecars.py", *(["registrar"] if PROVISIONER else []))


def restart(node):
    cluster("start", node)
    start_sidecars(node)


def install(*options, waits=True):
    registries = f"--set=image.registry={REGISTRY},sidecars.registry={REGISTRY}"
    helm("install", "fencefs", CHART, "--create-namespace", registries, "--set=driver.extraArgs={--claim-check-interval=3}", *options)
    if waits:
        wait_for_daemon_sets()


def upgrade(*options):
    helm("upgrade", "fencefs", CHART, "--reuse-values", *options)


def uninstall():
    delete_workloads()
    upgrade("--set=erase=true", "--wait", WAIT)
    helm("uninstall", "fencefs", "--wait", WAIT)
    eventually(lambda: not get("-n", "fencefs", "pods")["items"])
    kubectl("label", "nodes", *NODES, "fencefs-")
    assert_clean_nodes()


def assert_clean_nodes():
    for node in NODES:
        assert on(node, "sh", "-c", f"ls -d {OF_CHART} {OF_MANIFESTS} 2>/dev/null; grep fuse.fencefs /proc/mounts || true") == ""


def delete_workloads():
    kubectl("delete", "deployments,pods,pvc", "--all", WAIT)
    eventually(lambda: not get("pv")["items"] and not any(tenants(node) for node in NODES))


def wait_for_daemon_sets():
    """Waits until each labelled node has exactly one ready pod of each, and that is of the current template."""
    nodes, count = len(get("nodes", "-l", "fencefs=yes")["items"]), 0
    for name in kubectl("-n", "fencefs", "get", "daemonsets,deployments", "-o", "name").split():
        kubectl("-n", "fencefs", "rollout", "status", name, WAIT)
        if "fencefs-erase" not in name:
            count += nodes if name.startswith("daemonset") else 1

    def are_ready():
        pods = get("-n", "fencefs", "pods")["items"]
        return len(pods) == count and all(is_ready(pod) and "deletionTimestamp" not in pod["metadata"] for pod in pods)

    eventually(are_ready)


def is_ready(pod):
    return any(c["type"] == "Ready" and c["status"] == "True" for c in pod["status"].get("conditions", []))


def status(node="node1"):
    """None on a node without a mount."""
    files = [f"{directory}/mnt/.fencefs/status" for directory in (OF_CHART, OF_MANIFESTS)]
    return json.loads(on(node, "sh", "-c", 'for file; do [ ! -e "$file" ] || exec cat "$file"; done; echo null', "sh", *files))


def tenants(node="node1"):
    return {tenant["name"]: tenant for tenant in (status(node) or {}).get("tenants", []) if tenant["name"] != "default"}


def daemon_pid(node="node1"):
    return on(node, "pgrep", "--full", "--", "^/usr/bin/fencefs .*--handed=")


def fencefs(node, *arguments):
    """Runs a command in the node's fencefs pod."""
    (found,) = get("-n", "fencefs", "pods", "-l", "app=fencefs", f"--field-selector=spec.nodeName={node}")["items"]
    return kubectl("-n", "fencefs", "exec", found["metadata"]["name"], "-c", "fencefs", "--", "fencefs", *arguments)


def claim(name, size, storage_class="fencefs", mode="ReadWriteOnce"):
    spec = {"storageClassName": storage_class, "accessModes": [mode], "resources": {"requests": {"storage": size}}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}


def shared_claim(name, size="100Mi"):
    return claim(name, size, "fencefs-shared", "ReadWriteMany")


def pod(name, script="", volumes=(), mounts=(), node="node1", **security):
    """An unprivileged pod that runs the script and then stays."""
    container = {"name": name, "image": "busybox:1.37", "command": ["sh", "-c", f"{script}\nsleep 1d"], "volumeMounts": list(mounts)}
    spec = {
        "nodeSelector": {"kubernetes.io/hostname": node},
        "containers": [container],
        "volumes": list(volumes),
        "securityContext": {"runAsUser": 10001, "fsGroup": 20001} | security,
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def of_claim(name, claim_name=None, **options):
    return {"name": name, "persistentVolumeClaim": {"claimName": claim_name or name, **options}}


def inline(name, **attributes):
    return {"name": name, "csi": {"driver": "csi.fencefs", "volumeAttributes": attributes}}


def mount(name, path=None, **options):
    return {"name": name, "mountPath": path or f"/{name}", **options}


def apply(*objects):
    kubectl("apply", "-f", "-", text=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def start(*objects):
    apply(*objects)
    kubectl("wait", "--for=condition=Ready", "pods", "--all", WAIT)


def sh(pod_name, script):
    return kubectl("exec", pod_name, "--", "sh", "-c", f"exec 2>&1; {script}")


def assert_undisturbed():
    """No pod outside the namespace fencefs was evicted or restarted."""
    for found in get("pods")["items"]:
        assert is_ready(found) and found["status"]["containerStatuses"][0]["restartCount"] == 0, found["status"]
