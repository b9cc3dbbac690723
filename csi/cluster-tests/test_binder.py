"""The chart with `sharedOnly`, where the binder alone writes to the API."""

import json
import time

import pytest
from cluster import (
    NODES,
    STATE,
    WAIT,
    apply,
    claim,
    eventually,
    get,
    install,
    kubectl,
    mount,
    of_claim,
    pod,
    sh,
    shared_claim,
    start,
    tenants,
    uninstall,
    wait_for_daemon_sets,
)
from host import MIB

DRIVER = "system:serviceaccount:fencefs:fencefs-csi"
IDLE_MINUTES = 2


@pytest.fixture(scope="module", autouse=True)
def chart_without_nodes():
    install("--set=sharedOnly=true")
    yield
    uninstall()


def patch(kind, name, fields):
    kubectl("patch", kind, name, "--patch", json.dumps(fields))


def storage_class(name, parameters, **fields):
    fields |= {"metadata": {"name": name}, "provisioner": "csi.fencefs", "parameters": {"shared": "true"} | parameters}
    return {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass"} | fields


def test_a_claim_binds_and_grows_before_its_first_node_and_goes_after_its_last():
    client = pod("client", "", [of_claim("cache")], [mount("cache")])
    client["spec"]["nodeSelector"] = {"fencefs": "yes"}
    apply(shared_claim("cache"), client)
    eventually(lambda: get("pvc", "cache")["status"]["phase"] == "Bound")
    volume = get("pvc", "cache")["spec"]["volumeName"]
    patch("pvc", "cache", {"spec": {"resources": {"requests": {"storage": "200Mi"}}}})
    eventually(lambda: get("pv", volume)["spec"]["capacity"] == get("pvc", "cache")["status"]["capacity"] == {"storage": "200Mi"})

    kubectl("label", "node", "node1", "fencefs=yes")
    assert eventually(lambda: sh("client", "echo value >/cache/key; cat /cache/key")) == "value"
    eventually(lambda: [tenant["quota_bytes"] for tenant in tenants().values()] == [200 * MIB])
    kubectl("delete", "pod", "client", WAIT)
    kubectl("label", "node", "node1", "fencefs-")
    wait_for_daemon_sets()

    patch("pv", volume, {"metadata": {"finalizers": ["external-provisioner.volume.kubernetes.io/finalizer"]}})
    kubectl("delete", "pvc", "cache", WAIT)
    eventually(lambda: not get("pv")["items"])
    kubectl("label", "node", "node1", "fencefs=yes")
    wait_for_daemon_sets()


def test_a_class_gives_its_settings_or_is_named_in_the_claims_events():
    refused = {
        'shared="no"': storage_class("typo", {"shared": "no"}),
        "ttl=24": storage_class("time", {"ttl": "24"}),
        "below the volume's reserve": storage_class("small", {"reserve": "1Gi"}),
        "the only mountOptions": storage_class("options", {}, mountOptions=["sync"]),
    }
    kept = storage_class("kept", {"ttl": "1h30m"}, mountOptions=["noexec"], reclaimPolicy="Retain")
    classes = [*refused.values(), storage_class("local", {"shared": "false"}), kept]
    names = [found["metadata"]["name"] for found in classes]
    apply(*classes, *(claim(name, "1Mi", name) for name in names))
    eventually(lambda: all(words in kubectl("get", "events") for words in refused))
    eventually(lambda: get("pvc", "kept")["status"]["phase"] == "Bound")
    kubectl("delete", "pvc,storageclass", *names, WAIT)
    eventually(lambda: get("pv")["items"][0]["status"]["phase"] == "Released")
    (volume,) = get("pv")["items"]
    assert volume["spec"]["mountOptions"] == ["noexec"] and volume["spec"]["csi"]["volumeAttributes"]["ttl"] == "1h30m"
    patch("pv", volume["metadata"]["name"], {"spec": {"persistentVolumeReclaimPolicy": "Delete"}})


def test_nodes_may_only_read():
    for verb in ("create", "delete", "patch", "update"):
        for kind in ("pv", "pvc"):
            with pytest.raises(ChildProcessError, match="exit 1: no"):
                kubectl("auth", "can-i", verb, kind, f"--as={DRIVER}")


def requests_of_drivers():
    lines = (STATE / "control/log/audit.log").read_text().splitlines()
    return sum(json.loads(line)["user"]["username"] == DRIVER for line in lines)


@pytest.mark.parametrize("claims", [10, 100])
def test_an_idle_node_makes_at_most_one_request_a_minute(claims):
    kubectl("label", "nodes", *NODES, "fencefs=yes")
    names = [f"cache-{number}" for number in range(claims)]
    start(*map(shared_claim, names), pod("client", "", map(of_claim, names), map(mount, names)))
    assert len(tenants()) == claims
    before = requests_of_drivers()
    kubectl("-n", "fencefs", "delete", "pods", "-l", "app=fencefs-csi", WAIT)
    wait_for_daemon_sets()
    # A list and a watch, of volumes and of claims. The other node has no tenant, and asks nothing.
    eventually(lambda: requests_of_drivers() >= before + 4)
    started = requests_of_drivers()
    time.sleep(60 * IDLE_MINUTES)
    idle = requests_of_drivers() - started
    print(f"{claims} claims: {started - before} requests at the driver's start, and {idle} in {IDLE_MINUTES} idle minutes")
    assert idle <= IDLE_MINUTES
