"""A shared claim on two nodes."""

import json

import pytest
from cluster import (
    NODES,
    WAIT,
    apply,
    assert_undisturbed,
    claim,
    cluster,
    eventually,
    fencefs,
    get,
    kubectl,
    mount,
    of_claim,
    pod,
    restart,
    sh,
    shared_claim,
    start,
    status,
    tenants,
    upgrade,
    wait_for_daemon_sets,
)
from host import MIB
from load import PROPAGATED

pytestmark = pytest.mark.usefixtures("chart")

MOUNT = "/srv/fencefs/mnt"


def client(name, node, **options):
    return pod(name, "", [of_claim("cache")], [mount("cache", **(options or PROPAGATED))], node)


def store_on_both_nodes():
    """Each node gets a pod of its own name, which stores that name. Returns the tenant."""
    start(shared_claim("cache"), *(client(node, node) for node in NODES))
    for node in NODES:
        assert sh(node, f"ls /cache; echo {node} >/cache/key") == ""
    (tenant,) = tenants("node1")
    return tenant


def test_a_pod_that_moves_finds_each_nodes_own_values():
    tenant = store_on_both_nodes()
    start(client("neighbour", "node1"))
    assert sh("neighbour", "cat /cache/key") == "node1"
    kubectl("delete", "pods", "--all", WAIT)
    kubectl("-n", "fencefs", "rollout", "restart", "ds/fencefs-csi")
    wait_for_daemon_sets()
    for node in ("node2", "node1"):
        start(client("moving", node))
        assert sh("moving", "cat /cache/key") == node
        assert tenants(node)[tenant]["quota_bytes"] == 100 * MIB
        kubectl("delete", "pod", "moving", WAIT)


def test_a_larger_claim_raises_the_quota_on_every_node():
    start(shared_claim("cache"), client("early", "node1"))
    (tenant,) = tenants("node1")

    def grow(size, size_bytes, nodes):
        kubectl("patch", "pvc", "cache", "--patch", json.dumps({"spec": {"resources": {"requests": {"storage": size}}}}))
        eventually(lambda: get("pvc", "cache")["status"]["capacity"] == get("pvc", "cache")["spec"]["resources"]["requests"])
        eventually(lambda: all(tenants(node)[tenant]["quota_bytes"] == size_bytes for node in nodes))

    grow("200Mi", 200 * MIB, ["node1"])
    start(client("late", "node2"))
    eventually(lambda: tenants("node2")[tenant]["quota_bytes"] == 200 * MIB)
    grow("1.2Gi", 1288490189, NODES)
    eventually(lambda: get("pv")["items"][0]["spec"]["capacity"] == get("pvc", "cache")["status"]["capacity"])
    assert_undisturbed()


def test_a_claim_that_is_deleted_while_a_node_is_down_is_cleared_there_too():
    old = store_on_both_nodes()
    kubectl("delete", "pods", "--all", WAIT)
    cluster("stop", "node2")
    try:
        kubectl("delete", "pvc", "cache", WAIT)
        eventually(lambda: not get("pv")["items"] and not tenants("node1"))
        start(shared_claim("cache"), client("node1", "node1"))
    finally:
        restart("node2")
    eventually(lambda: status("node2") and old not in tenants("node2") and status("node2")["keys"] == 0)
    wait_for_daemon_sets()
    assert store_on_both_nodes() != old


def test_a_driver_that_may_not_ask_deletes_nothing():
    tenant = store_on_both_nodes()
    kubectl("delete", "pods", "--all", WAIT)
    subjects = get("clusterrolebinding", "fencefs-csi")["subjects"]
    kubectl("patch", "clusterrolebinding", "fencefs-csi", "--field-manager=helm", "--patch", json.dumps({"subjects": []}))
    try:
        # A watch that has begun outlasts the right to it.
        kubectl("-n", "fencefs", "delete", "pods", "-l", "app=fencefs-csi", WAIT)
        logs = ["-n", "fencefs", "logs", "-l", "app=fencefs-csi", "-c", "driver"]
        eventually(lambda: kubectl(*logs).count("is forbidden") >= len(NODES))
        assert [tenants(node)[tenant]["keys"] for node in NODES] == [1, 1]
    finally:
        kubectl("patch", "clusterrolebinding", "fencefs-csi", "--field-manager=helm", "--patch", json.dumps({"subjects": subjects}))


def test_a_bad_class_is_named_in_the_claims_events():
    classes = {"typo": ({"shared": "yes"}, 'shared="yes"'), "time": ({"shared": "true", "ttl": "soon"}, "ttl=soon")}
    for name, (parameters, _) in classes.items():
        fields = {"metadata": {"name": name}, "provisioner": "csi.fencefs", "parameters": parameters}
        apply({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass"} | fields, claim(name, "9000Gi", name, "ReadWriteMany"))
    for _, words in classes.values():
        eventually(lambda words=words: any(words in event["message"] for event in get("events")["items"]))
    assert not get("pv")["items"]
    # Each retry of CreateVolume makes a tenant without a quota, and removes it when the daemon refuses the ttl.
    assert not [name for node in NODES for name, tenant in tenants(node).items() if tenant["quota_bytes"]]
    eventually(lambda: not any(tenants(node) for node in NODES))
    kubectl("delete", "storageclass", *classes)


def test_a_pod_with_a_sub_path_goes_on_after_remove_all_and_can_be_deleted():
    start(shared_claim("cache"), client("part", "node1", subPath="replicas/0"))
    (tenant,) = tenants()
    for _ in range(2):
        assert sh("part", "mkdir -p /cache/model; echo v >/cache/model/key; cat /cache/model/key") == "v"
        fencefs("node1", "remove-all", MOUNT, "--tenant", tenant)
        assert sh("part", "find /cache -type f") == ""
    assert "fsGroup 20001" in fencefs("node1", "doctor", f"{MOUNT}/{tenant}", "--user=10001")
    kubectl("delete", "pod", "part", WAIT)


def test_values_that_would_take_the_volumes_change_nothing():
    store_on_both_nodes()
    for option, field in (("drive.path=/srv/other", "drive.path would change"), ("erase=true", "erase is refused")):
        with pytest.raises(ChildProcessError, match=field):
            upgrade(f"--set={option}")
    assert [sh(node, "cat /cache/key") for node in NODES] == list(NODES)


def test_with_etcd_one_remove_all_clears_every_node():
    """The last test of this file, since the stores cannot leave the fleet."""
    tenant = store_on_both_nodes()
    kubectl("-n", "fencefs", "create", "secret", "generic", "etcd", "--from-literal=fleet=coordinator=etcd://10.87.0.1:2379/unused")
    upgrade(f"--set=etcd.secret=etcd,etcd.url=etcd://10.87.0.1:2379/{tenant}")
    # A store joins a fleet only at a new mount. Later upgrades are take-overs again.
    kubectl("-n", "fencefs", "delete", "pods", "-l", "app=fencefs", WAIT)
    wait_for_daemon_sets()
    eventually(lambda: [sh(node, "cat /cache/key") for node in NODES] == list(NODES))
    upgrade("--set=drive.size=70%")
    wait_for_daemon_sets()
    assert [sh(node, "cat /cache/key") for node in NODES] == list(NODES)
    fencefs("node2", "remove-all", MOUNT, "--tenant", tenant)
    assert "2/2" in fencefs("node2", "requests", MOUNT)
    assert [sh(node, "ls /cache; echo new >/cache/key") for node in NODES] == ["", ""]
    kubectl("-n", "fencefs", "delete", "secret", "etcd")
