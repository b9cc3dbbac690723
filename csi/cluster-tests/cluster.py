"""The node of node.sh, and pods on it."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from host import TOOLS

HERE = Path(__file__).parent
STATE = Path(os.environ["FENCEFS_CLUSTER"]) / "node"
# Only a failing test waits this long.
PATIENCE = 300
WAIT = f"--timeout={PATIENCE}s"


def node(*arguments, text=None):
    command = [HERE / "node.sh", *arguments]
    done = subprocess.run(command, input=text or "", capture_output=True, text=True, timeout=3 * PATIENCE, check=False)
    if done.returncode != 0:
        raise ChildProcessError(f"{arguments}: exit {done.returncode}: {done.stdout} {done.stderr}")
    return done.stdout.strip()


def kubectl(*arguments, text=None):
    return node("run", "kubectl", *arguments, text=text)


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


def prepare_drive():
    """What an operator does on a node once its drive is mounted."""
    (STATE / "lib/fencefs/store").mkdir(parents=True)


def start_sidecars():
    environment = [f"{name}={os.environ[name]}" for name in ("PYTHONPATH", "PYTHONPYCACHEPREFIX")] + [f"FENCEFS_TEST_TOOLS={TOOLS}"]
    detached = 'setsid --fork "$@" </dev/null >>/var/log/sidecars.log 2>&1'
    node("run", "sh", "-c", detached, "sh", "env", *environment, sys.executable, HERE / "sidecars.py")


def wait_for_daemon_sets():
    """Waits until the node has exactly one ready pod of each, and that is of the current template."""
    for name in ("fencefs", "fencefs-csi"):
        kubectl("-n", "fencefs", "rollout", "status", f"ds/{name}", WAIT)

    def are_ready():
        pods = get("-n", "fencefs", "pods")["items"]
        return len(pods) == 2 and all(is_ready(pod) and "deletionTimestamp" not in pod["metadata"] for pod in pods)

    eventually(are_ready)


def is_ready(pod):
    return any(c["type"] == "Ready" and c["status"] == "True" for c in pod["status"].get("conditions", []))


def status():
    return json.loads(node("run", "cat", "/var/lib/fencefs/mnt/.fencefs/status"))


def tenants():
    return {tenant["name"]: tenant for tenant in status()["tenants"] if tenant["name"] != "default"}


def claim(name, size, storage_class="fencefs"):
    spec = {"storageClassName": storage_class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}


def pod(name, script="", volumes=(), mounts=(), **security):
    """An unprivileged pod that runs the script and then stays."""
    container = {"name": name, "image": "busybox:1.37", "command": ["sh", "-c", f"{script}\nsleep 1d"], "volumeMounts": list(mounts)}
    spec = {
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


def start(*objects):
    kubectl("apply", "-f", "-", text=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    kubectl("wait", "--for=condition=Ready", "pods", "--all", WAIT)


def sh(pod_name, script):
    return kubectl("exec", pod_name, "--", "sh", "-c", f"exec 2>&1; {script}")


def assert_undisturbed():
    """No pod outside the namespace fencefs was evicted or restarted."""
    for found in get("pods")["items"]:
        assert is_ready(found) and found["status"]["containerStatuses"][0]["restartCount"] == 0, found["status"]
