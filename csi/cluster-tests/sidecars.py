"""Stand-ins for a node's node-driver-registrar and external-provisioner, whose images a cluster without a network cannot pull.

They run on the node as the cluster's administrator, so the sidecars' own flags and RBAC rules go untested.
With the argument `registrar`, the provisioner is left to the real program in the driver's pod.
"""

import json
import os
import socket
import ssl
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from kubelet import MANY_NODES, MANY_PODS, ONE_POD, Kubelet, capability, code

DRIVER, NODE = "csi.fencefs", socket.gethostname()
SOCKET = Path(f"/var/lib/kubelet/plugins/{DRIVER}/csi.sock")
SELECTED_NODE = "volume.kubernetes.io/selected-node"
UNITS = {"Mi": 2**20, "Gi": 2**30}
MODES = {"ReadWriteOnce": MANY_PODS, "ReadWriteOncePod": ONE_POD, "ReadWriteMany": MANY_NODES}
CORE, STORAGE = "api/v1", "apis/storage.k8s.io/v1"
HOME = Path(os.environ["HOME"])

driver = Kubelet(SOCKET, repeats=1)
tls = ssl.create_default_context(cafile=HOME / "ca.pem")


def api(method, path, body=None):
    headers = {"Authorization": "Bearer " + (HOME / "tokens.csv").read_text().partition(",")[0], "Content-Type": "application/json"}
    request = urllib.request.Request(f"https://10.96.0.1/{path}", body and json.dumps(body).encode(), headers, method=method)
    with urllib.request.urlopen(request, context=tls) as response:
        return json.load(response)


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


def capacity_of(storage_class):
    return driver.call("GetCapacity", parameters=storage_class.get("parameters", {})).available_capacity


def provision(claim, storage_class):
    meta, spec = claim["metadata"], claim["spec"]
    name, size = f"pvc-{meta['uid']}", spec["resources"]["requests"]["storage"]
    size_bytes, selected = int(size[:-2]) * UNITS[size[-2:]], meta.setdefault("annotations", {}).get(SELECTED_NODE)
    if not selected and storage_class["volumeBindingMode"] == "Immediate" and capacity_of(storage_class) >= size_bytes:
        # Of the nodes that try this, all but one get a conflict.
        meta["annotations"][SELECTED_NODE] = NODE
        api("PUT", f"{CORE}/namespaces/{meta['namespace']}/persistentvolumeclaims/{meta['name']}", claim)
    if selected != NODE:
        return
    reference = {"kind": "PersistentVolumeClaim"} | {key: meta[key] for key in ("namespace", "name", "uid")}
    try:
        volume = driver.call(
            "CreateVolume",
            name=name,
            capacity_range={"required_bytes": size_bytes},
            volume_capabilities=[capability(MODES[spec["accessModes"][0]])],
            parameters=storage_class.get("parameters", {}),
            accessibility_requirements={"requisite": [{"segments": {f"{DRIVER}/node": NODE}}]},
        ).volume
    except grpc.RpcError as error:
        event = {"metadata": {"name": name}, "involvedObject": reference, "reason": "ProvisioningFailed", "message": error.details()}
        api("POST", f"{CORE}/namespaces/{meta['namespace']}/events", event)
        return
    attributes = dict(volume.volume_context) | {"storage.kubernetes.io/csiProvisionerIdentity": f"1-{DRIVER}"}
    volume_spec = {
        "capacity": {"storage": size},
        "accessModes": spec["accessModes"],
        "storageClassName": spec["storageClassName"],
        "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
        "claimRef": reference,
        "csi": {"driver": DRIVER, "volumeHandle": volume.volume_id, "volumeAttributes": attributes},
    }
    for topology in volume.accessible_topology:
        rules = [{"key": key, "operator": "In", "values": [value]} for key, value in topology.segments.items()]
        volume_spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [{"matchExpressions": rules}]}}
    metadata = {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}}
    api("POST", f"{CORE}/persistentvolumes", {"metadata": metadata, "spec": volume_spec})


def delete(volume, _storage_class):
    spec = volume["spec"]
    is_here = "nodeAffinity" not in spec or f'"{NODE}"' in json.dumps(spec["nodeAffinity"])
    if is_here and spec["persistentVolumeReclaimPolicy"] == "Delete":
        driver.delete(spec["csi"]["volumeHandle"])
        api("DELETE", f"{CORE}/persistentvolumes/{volume['metadata']['name']}")


def announce_capacity(storage_class, announced):
    """Once: the tests reserve too little to change it."""
    name = storage_class["metadata"]["name"]
    if name not in announced and storage_class["volumeBindingMode"] != "Immediate":
        fields = {"storageClassName": name, "nodeTopology": {"matchLabels": {f"{DRIVER}/node": NODE}}}
        fields |= {"metadata": {"generateName": f"{name}-"}, "capacity": str(capacity_of(storage_class))}
        api("POST", f"{STORAGE}/namespaces/default/csistoragecapacities", fields)
        announced.add(name)


def attempt(step, *arguments):
    try:
        step(*arguments)
    except (grpc.RpcError, OSError) as error:
        print(step.__name__, error, flush=True)


def reconcile(announced):
    pod = api("GET", "apis/apps/v1/namespaces/fencefs/daemonsets/fencefs-csi")["spec"]["template"]["spec"]
    if not any(container["name"] == "provisioner" for container in pod["containers"]):
        return
    classes = {item["metadata"]["name"]: item for item in api("GET", f"{STORAGE}/storageclasses")["items"] if item["provisioner"] == DRIVER}
    for storage_class in classes.values():
        attempt(announce_capacity, storage_class, announced)
    for kind, phase, step in (("persistentvolumeclaims", "Pending", provision), ("persistentvolumes", "Released", delete)):
        for item in api("GET", f"{CORE}/{kind}")["items"]:
            if item["status"]["phase"] == phase and item["spec"].get("storageClassName") in classes:
                attempt(step, item, classes[item["spec"]["storageClassName"]])


def main():
    """Both run only while the driver does, as in its pod."""
    server, announced = None, set()
    while True:
        if code(driver.call, "GetPluginInfo") == "OK":
            server = server or register()
            if sys.argv[1:] != ["registrar"]:
                attempt(reconcile, announced)
        elif server:
            server.stop(0).wait()
            server = None
        time.sleep(2)


if __name__ == "__main__":
    main()
