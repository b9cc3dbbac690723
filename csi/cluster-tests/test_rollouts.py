"""Upgrades and rollbacks on full nodes and beside a dead one, and erasing under disk pressure."""

import random
import shutil
import time

import pytest
from cluster import (
    CHART,
    HELM_3,
    NODES,
    REGISTRY,
    STATE,
    WAIT,
    assert_undisturbed,
    cluster,
    daemon_pid,
    eventually,
    get,
    helm,
    install,
    is_ready,
    kubectl,
    on,
    restart,
    shared_claim,
    start,
    status,
    uninstall,
    upgrade,
    wait_for_daemon_sets,
)
from host import run
from images import OLD_TAG, RELEASE, load_own, load_programs, load_sidecars
from load import assert_advances, assert_keeps_volumes, writer

UNITS = {"Ki": 1 << 10, "Mi": 1 << 20, "Gi": 1 << 30, "m": 1, "": 1000}
TODAYS_IMAGES = "--set=image.tag="


def amount(quantity):
    """Bytes of memory, or thousandths of a core."""
    unit = quantity.lstrip("0123456789")
    return int(quantity.removesuffix(unit)) * UNITS[unit]


def pods_on(node, *selection):
    return get("pods", "-A", f"--field-selector=spec.nodeName={node}", *selection)["items"]


def engine(node):
    """A writer that requests all memory and all cores that its node has left."""
    containers = [container for found in pods_on(node) for container in found["spec"]["containers"]]
    allocatable, requests = get("node", node)["status"]["allocatable"], {}
    for resource, unit in (("memory", ""), ("cpu", "m")):
        taken = sum(amount(container["resources"]["requests"][resource]) for container in containers)
        requests[resource] = f"{amount(allocatable[resource]) - taken}{unit}"
    described = writer(node, "cache", node)
    described["spec"]["containers"][0]["resources"] = {"requests": requests}
    return described


def fill_cluster_of_0_8_0(program="helm"):
    """Installs 0.8.0 with a label of the user's own, as its manual advises, and starts an engine on each node."""
    load_programs(OLD_TAG)
    kubectl("label", "nodes", *NODES, "fencefs=yes", "pool=gpu")
    values = f"image.registry={REGISTRY},image.tag={OLD_TAG},sidecars.registry={REGISTRY},nodeSelector.pool=gpu,nodeSelector.fencefs=null"
    options = ["--create-namespace", f"--set={values}", "--set=driver.extraArgs={--claim-check-interval=3}"]
    helm("install", "fencefs", RELEASE / "packaging/helm/fencefs", *options, program=program)
    wait_for_daemon_sets()
    start(shared_claim("cache"), *map(engine, NODES))
    assert_advances(*NODES)


def assert_engines_outlast_rollout():
    wait_for_daemon_sets()
    assert_keeps_volumes(*NODES)
    assert_undisturbed()


def replace_daemons(*command, program="helm"):
    daemons = [daemon_pid(node) for node in NODES]
    helm(*command, "--wait", WAIT, program=program)
    assert_engines_outlast_rollout()
    assert all(daemon_pid(node) != daemon for node, daemon in zip(NODES, daemons, strict=True))


def reservations():
    return kubectl("-n", "fencefs", "get", "pods", "--selector=app=fencefs-reservation", "--output=name")


def assert_daemon_keeps_reserved_weight(node):
    container = on(node, "sed", "-n", "s/^[0-9]*:cpu://p", f"/proc/{daemon_pid(node)}/cgroup")
    assert container.startswith("/kubepods/burstable/pod")
    shares = f"/sys/fs/cgroup/cpu{container}/../cpu.shares"
    assert on(node, "cat", shares) == "256"
    # This is what a reload of systemd does.
    on(node, "tee", shares, text="2")
    eventually(lambda: on(node, "cat", shares) == "256")


def test_engines_on_full_nodes_outlast_upgrades_and_ten_rollbacks():
    fill_cluster_of_0_8_0()
    for values in (TODAYS_IMAGES, "--set=drive.size=70%,podLabels.round=second"):
        replace_daemons("upgrade", "fencefs", CHART, "--reuse-values", values)

    upgrade("--set=drive.size=69%")
    began = time.monotonic()
    kubectl("-n", "fencefs", "rollout", "status", "ds/fencefs", WAIT)
    seconds = time.monotonic() - began
    assert_engines_outlast_rollout()
    # One rollback falls into each tenth of a rollout.
    for tenth in range(10):
        moment = (tenth + random.random()) / 10 * seconds
        print(f"rolling back after {moment:.1f} of {seconds:.1f} s")
        upgrade(f"--set=drive.size={50 + tenth}%")
        time.sleep(moment)
        helm("rollback", "fencefs")
        assert_engines_outlast_rollout()
    print("failed calls:", [kubectl("logs", node).count("failed in") for node in NODES])
    uninstall()


def test_helm_3_upgrades_the_chart_then_the_images_and_returns_to_0_8_0():
    fill_cluster_of_0_8_0(HELM_3)
    replace_daemons("upgrade", "fencefs", CHART, "--reuse-values", program=HELM_3)
    before = reservations()
    replace_daemons("upgrade", "fencefs", CHART, "--reuse-values", TODAYS_IMAGES, program=HELM_3)
    assert reservations() == before
    assert_daemon_keeps_reserved_weight("node1")
    assert {"--max-wait=1s", "--min-free-inodes=10%", "--metrics-listen=[::]:9469"} <= set(status()["options"])
    replace_daemons("rollback", "fencefs", "1", program=HELM_3)
    upgrade(TODAYS_IMAGES)
    assert_engines_outlast_rollout()
    uninstall()


def test_a_dead_node_stops_no_rollout_that_allows_for_it():
    kubectl("label", "nodes", *NODES, "fencefs=yes")
    install("--set=rollout.drivers=2")
    cluster("stop", "node2")
    try:
        eventually(lambda: not any(map(is_ready, pods_on("node2"))))
        for change in ("first", "second"):
            upgrade(f"--set=podLabels.change={change}")
            updated = f"--selector=change={change},app!=fencefs-binder"
            eventually(lambda updated=updated: sum(map(is_ready, pods_on("node1", updated))) == 3)
    finally:
        restart("node2")
    wait_for_daemon_sets()
    uninstall()


@pytest.fixture
def filler():
    """A file on the disk of node1. Afterwards, the node gets back the images that kubelet has deleted."""
    file = STATE / "node1/lib/filler"
    kept = ["docker.io/library/pause:1", "docker.io/library/busybox:1.37"]
    on("node1", "ctr", "images", "export", STATE / "kept.tar", *kept)
    yield file
    file.unlink(missing_ok=True)
    # A running kubelet would report the pressure for five more minutes.
    cluster("stop", "node1")
    restart("node1")
    eventually(lambda: not get("node", "node1")["spec"].get("taints"))
    cluster("load", STATE / "kept.tar")
    load_sidecars()
    load_own("fencefs", "fencefs-csi")


def test_a_node_under_disk_pressure_is_erased(filler):
    kubectl("label", "node", "node1", "fencefs=yes")
    install()
    disk = shutil.disk_usage(filler.parent)
    run("fallocate", f"--length={disk.free - disk.total // 20}", filler)
    kubectl("wait", "--for=condition=DiskPressure", "node/node1", WAIT)
    uninstall()
    evictions = get("-n", "fencefs", "events", "--field-selector=reason=Evicted")["items"]
    assert not [event for event in evictions if event["involvedObject"]["name"].startswith("fencefs-erase")]
