"""Stand-ins for node-driver-registrar and external-provisioner, whose images a node without a network cannot pull.

They run on the node as the cluster's administrator, so the sidecars' own flags and RBAC rules go untested.
"""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from kubelet import MANY_PODS, ONE_POD, Kubelet, capability, code

DRIVER, NODE = "csi.fencefs", "node1"
SOCKET = Path(f"/var/lib/kubelet/plugins/{DRIVER}/csi.sock")
UNITS = {"Mi": 2**20, "Gi": 2**30}
MODES = {"ReadWriteOnce": MANY_PODS, "ReadWriteOncePod": ONE_POD}

driver = Kubelet(SOCKET, repeats=1)


def kubectl(*arguments, **document):
    return subprocess.run(["kubectl", *arguments], input=json.dumps(document), text=True, stdout=subprocess.PIPE, check=True).stdout


def register():
    """Serves kubelet's plugin registration. Its reply is four short strings in protobuf's encoding."""
    words = ["CSIPlugin", DRIVER, str(SOCKET), "1.0.0"]
    info = b"".join(bytes([number << 3 | 2, len(word)]) + word.encode() for number, word in enumerate(words, 1))
    methods = {
        "GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: info),
        "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(lambda *_: b""),
    }
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("pluginregistration.Registration", methods)])
    server.add_insecure_port(f"unix:///var/lib/kubelet/plugins_registry/{DRIVER}-reg.sock")
    server.start()
    return server


def provision(claim, storage_class):
    meta, spec = claim["metadata"], claim["spec"]
    name, size = f"pvc-{meta['uid']}", spec["resources"]["requests"]["storage"]
    volume = driver.call(
        "CreateVolume",
        name=name,
        capacity_range={"required_bytes": int(size[:-2]) * UNITS[size[-2:]]},
        volume_capabilities=[capability(MODES[spec["accessModes"][0]])],
        parameters=storage_class.get("parameters", {}),
    ).volume
    attributes = dict(volume.volume_context) | {"storage.kubernetes.io/csiProvisionerIdentity": f"1-{DRIVER}"}
    volume_spec = {
        "capacity": {"storage": size},
        "accessModes": spec["accessModes"],
        "storageClassName": spec["storageClassName"],
        "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
        "claimRef": {key: meta[key] for key in ("namespace", "name", "uid")},
        "csi": {"driver": DRIVER, "volumeHandle": volume.volume_id, "volumeAttributes": attributes},
    }
    metadata = {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}}
    kubectl("apply", "-f", "-", apiVersion="v1", kind="PersistentVolume", metadata=metadata, spec=volume_spec)


def announce_capacity(storage_class, announced):
    name = storage_class["metadata"]["name"]
    capacity = str(driver.call("GetCapacity", parameters=storage_class.get("parameters", {})).available_capacity)
    if announced.get(name) != capacity:
        fields = {"storageClassName": name, "nodeTopology": {"matchLabels": {f"{DRIVER}/node": NODE}}, "capacity": capacity}
        kubectl("apply", "-f", "-", apiVersion="storage.k8s.io/v1", kind="CSIStorageCapacity", metadata={"name": name}, **fields)
        announced[name] = capacity


def reconcile(item, classes, announced):
    name, spec, phase = item["metadata"]["name"], item.get("spec", {}), item.get("status", {}).get("phase")
    if item["kind"] == "StorageClass" and name in classes:
        announce_capacity(item, announced)
    elif spec.get("storageClassName") not in classes:
        return
    elif phase == "Pending" and "volume.kubernetes.io/selected-node" in item["metadata"].get("annotations", {}):
        provision(item, classes[spec["storageClassName"]])
    elif phase == "Released" and spec["persistentVolumeReclaimPolicy"] == "Delete":
        driver.delete(spec["csi"]["volumeHandle"])
        kubectl("delete", "pv", name, "--wait=false")


def main():
    while code(driver.call, "GetPluginInfo") != "OK":
        time.sleep(1)
    _server, announced = register(), {}
    while True:
        items = json.loads(kubectl("get", "storageclass,pvc,pv", "-A", "-o", "json"))["items"]
        classes = {item["metadata"]["name"]: item for item in items if item.get("provisioner") == DRIVER}
        for item in items:
            try:
                reconcile(item, classes, announced)
            except (grpc.RpcError, subprocess.CalledProcessError) as error:
                print(item["metadata"]["name"], error, flush=True)
        time.sleep(2)


if __name__ == "__main__":
    main()
