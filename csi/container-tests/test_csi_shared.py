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
    """Lists one volume a page, and has no claims. `fault` maps the URL of a list of volumes to a wrong reply."""

    def do_GET(self):
        self.server.requests.append(self.path)
        query, of_volumes = parse_qs(urlparse(self.path).query), "/persistentvolumes?" in self.path
        if "watch" in query:
            self.watch(self.server.events if of_volumes else [], int(query["resourceVersion"][0]))
            return
        # All pages have the version of the first, so that the watch misses no change.
        at, version = map(int, query.get("continue", [f"0-{len(self.server.events)}"])[0].split("-"))
        volumes = [*self.server.volumes.values()] if of_volumes else []
        metadata = {"resourceVersion": str(version), "continue": f"{at + 1}-{version}" if at + 1 < len(volumes) else ""}
        kind = "PersistentVolumeList" if of_volumes else "PersistentVolumeClaimList"
        page = {"apiVersion": "v1", "kind": kind, "metadata": metadata, "items": volumes[at : at + 1]}
        status, body = (of_volumes and self.server.fault(self.path)) or (200, page)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def watch(self, events, sent):
        """A resource version is a number of events. A bookmark ends the watch."""
        self.send_response(200)
        self.end_headers()
        while not self.server.closing.wait(0.02):
            for event in events[sent:]:
                self.wfile.write(json.dumps(event).encode() + b"\n")
                sent += 1
                if event["type"] in ("BOOKMARK", "ERROR"):
                    return

    def log_message(self, *_):
        pass


@pytest.fixture
def api(node):
    server = ThreadingHTTPServer(("127.0.0.1", 0), Api)
    server.volumes, server.fault = {}, lambda _: None
    server.events, server.requests, server.closing = [], [], threading.Event()
    threading.Thread(target=server.serve_forever, args=[0.01]).start()
    clusters = [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}]
    config = {"current-context": "test", "contexts": [{"name": "test", "context": {"cluster": "test"}}], "clusters": clusters}
    (node.root / "kubeconfig").write_text(json.dumps(config))
    yield server
    server.closing.set()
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
    announce(api, "MODIFIED", api.volumes[name])


def announce(api, change, volume):
    metadata = volume["metadata"] | {"resourceVersion": str(len(api.events) + 1)}
    api.events.append({"type": change, "object": volume | {"metadata": metadata}})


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

    announce(api, "DELETED", api.volumes.pop("restored-a"))
    # The second growth is seen in a round that began after the deletion.
    for size in (5, 6):
        provide(api, "restored-b", neighbour, f"{size}Mi")
        wait_until(lambda size=size: node.tenants()[neighbour]["quota_bytes"] == size * MIB)
    assert node.tenants()[handle]["keys"] == 1, "a pod still has it"
    kubelet.unpublish(handle, node.target("a"))
    wait_until(lambda: handle not in node.tenants())
    assert not node.disk_holds(b"value of a") and node.disk_holds(b"value of b") and local in node.tenants()


def watches(api):
    return [url for url in api.requests if "watch=" in url]


def test_the_driver_asks_again_only_when_a_watch_has_ended(node, api, kubelet):
    handle = used_volume(node, api, kubelet, "a")
    wait_until(lambda: len(watches(api)) == 2)
    api.requests.clear()
    announce(api, "BOOKMARK", api.volumes["restored-a"])
    provide(api, "restored-a", handle, "5Mi")
    wait_until(lambda: node.tenants()[handle]["quota_bytes"] == 5 * MIB)
    assert api.requests == watches(api) and len(api.requests) == 1

    api.volumes["restored-a"]["spec"]["capacity"] = {"storage": "6Mi"}
    api.events.append({"type": "ERROR", "object": {"kind": "Status", "reason": "Expired", "code": 410}})
    wait_until(lambda: node.tenants()[handle]["quota_bytes"] == 6 * MIB)


def test_no_failed_call_deletes_a_tenant(node, api, kubelet):
    handles = [used_volume(node, api, kubelet, name) for name in "ab"]
    for handle, name in zip(handles, "ab", strict=True):
        kubelet.unpublish(handle, node.target(name))

    # The driver's copy now lacks the volumes, as it does while a watch lags.
    wait_until(lambda: len(watches(api)) == 2)
    for volume in api.volumes.values():
        announce(api, "DELETED", volume)

    def of_lists(reply, marker="?"):
        return lambda url: reply if marker in url else None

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
