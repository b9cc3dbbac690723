"""Shared claims on one node, with a small stand-in for the Kubernetes API. scripts/test-cluster has two nodes and the real one."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlparse

import pytest
from host import MIB, STORE_BYTES, wait_until
from kubelet import MANY_NODES, Kubelet, capability, code

SHARED = {"shared": "true"}
NOT_FOUND = 404, {"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}


class Api(BaseHTTPRequestHandler):
    """Lists one volume a page. `fault` maps a call's URL to a wrong reply."""

    def do_GET(self):
        url, volumes = urlparse(self.path), self.server.volumes
        if url.path.endswith("/persistentvolumes"):
            at = int(parse_qs(url.query).get("continue", [0])[0])
            metadata = {"continue": str(at + 1)} if at + 1 < len(volumes) else {}
            page = [*volumes.values()][at : at + 1]
            reply = 200, {"apiVersion": "v1", "kind": "PersistentVolumeList", "metadata": metadata, "items": page}
        else:
            found = volumes.get(url.path.rpartition("/")[2])
            reply = (200, found) if found else NOT_FOUND
        status, body = self.server.fault(self.path) or reply
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def api(node):
    server = ThreadingHTTPServer(("127.0.0.1", 0), Api)
    server.volumes, server.fault = {}, lambda _: None
    threading.Thread(target=server.serve_forever, args=[0.01]).start()
    clusters = [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}]
    config = {"current-context": "test", "contexts": [{"name": "test", "context": {"cluster": "test"}}], "clusters": clusters}
    (node.root / "kubeconfig").write_text(json.dumps(config))
    yield server
    server.shutdown()
    server.server_close()


@pytest.fixture
def kubelet(node, api):
    node.start_daemon()
    node.start_driver(f"--kubeconfig={node.root}/kubeconfig", "--claim-check-interval=1")
    return Kubelet(node.socket)


def create(kubelet, name, size=4 * MIB, **parameters):
    fields = {"capacity_range": {"required_bytes": size}, "volume_capabilities": [capability(MANY_NODES)]}
    elsewhere = {"requisite": [{"segments": {"csi.fencefs/node": "other"}}]}
    return kubelet.call("CreateVolume", name=name, parameters=SHARED | parameters, accessibility_requirements=elsewhere, **fields).volume


def provide(api, name, handle, size="4Mi"):
    spec = {"capacity": {"storage": size}, "csi": {"driver": "csi.fencefs", "volumeHandle": handle}}
    api.volumes[name] = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}


def publish(kubelet, handle, target):
    fields = {"volume_context": {"size": str(4 * MIB)}, "volume_capability": capability(MANY_NODES)}
    return kubelet.publish(handle, target, **fields)


def used_volume(node, api, kubelet, name):
    """A volume that another node has made, with one key on this node. Its PersistentVolume has another name than its handle."""
    handle = f"csi-shared.{name}.00000000"
    provide(api, f"restored-{name}", handle)
    (publish(kubelet, handle, node.target(name)) / "key").write_text(f"value of {name}")
    return handle


def test_a_shared_claim_has_no_node_and_any_size(node, kubelet):
    volume = create(kubelet, "pvc-" + "0" * 45, 9000 << 30)
    assert not volume.accessible_topology and volume.capacity_bytes == 9000 << 30
    for parameters in (SHARED, {"shared": "yes"}):
        assert kubelet.call("GetCapacity", parameters=parameters).available_capacity > 9000 << 30
    assert code(create, kubelet, "a", shared="yes") == code(create, kubelet, "a", shared="false") == "INVALID_ARGUMENT"
    assert code(create, kubelet, "a", ttl="soon") == "INVALID_ARGUMENT"
    assert code(create, kubelet, "a", 2 * STORE_BYTES, evict="never") == "RESOURCE_EXHAUSTED"
    assert set(node.tenants()) <= {volume.volume_id}


def test_pods_share_a_tenant_that_follows_its_volume_in_kubernetes(node, api, kubelet):
    handle, neighbour, local = used_volume(node, api, kubelet, "a"), used_volume(node, api, kubelet, "b"), kubelet.create("local")
    assert (publish(kubelet, handle, node.target("second")) / "key").read_text() == "value of a"
    for volume, pod in ((handle, "second"), (neighbour, "b")):
        kubelet.unpublish(volume, node.target(pod))
    provide(api, "restored-a", handle, "1288490188800m")
    wait_until(lambda: node.tenants()[handle]["quota_bytes"] == 1288490189)

    del api.volumes["restored-a"]
    # The second growth is seen in a round that began after the deletion.
    for size in (5, 6):
        provide(api, "restored-b", neighbour, f"{size}Mi")
        wait_until(lambda size=size: node.tenants()[neighbour]["quota_bytes"] == size * MIB)
    assert node.tenants()[handle]["keys"] == 1, "a pod still has it"
    kubelet.unpublish(handle, node.target("a"))
    wait_until(lambda: handle not in node.tenants())
    assert not node.disk_holds(b"value of a") and node.disk_holds(b"value of b") and local in node.tenants()


def test_no_failed_call_deletes_a_tenant(node, api, kubelet):
    handles = [used_volume(node, api, kubelet, name) for name in "ab"]
    for handle, name in zip(handles, "ab", strict=True):
        kubelet.unpublish(handle, node.target(name))

    def of_lists(reply, marker="?"):
        return lambda url: (reply if marker in url else None) if "?" in url else NOT_FOUND

    faults = [
        lambda _: NOT_FOUND,
        of_lists((403, {"kind": "Status", "reason": "Forbidden", "code": 403})),
        of_lists((200, {"items": []})),
        of_lists((410, {"kind": "Status", "reason": "Expired", "code": 410}), "continue"),
        of_lists(None),
    ]
    for fault in faults:
        lists = []

        def counting(url, fault=fault, lists=lists):
            lists += [url] * ("?" in url and "continue" not in url)
            return fault(url)

        api.fault = counting
        # A second list begins only after the driver has acted on the first.
        wait_until(lambda lists=lists: len(lists) >= 2)
        assert [tenant["keys"] for tenant in node.tenants().values()] == [1, 1]
    assert "so its values stay" in node.driver_log.read_text()
