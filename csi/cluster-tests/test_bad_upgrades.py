"""An upgrade from the chart of 0.8.0, and then to images that are missing or crash."""

import json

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
    eventually,
    get,
    helm,
    is_ready,
    kubectl,
    shared_claim,
    start,
    uninstall,
    wait_for_daemon_sets,
)
from images import RELEASE, load_programs
from load import assert_advances, writer

# It passes as an init container. Without a probe, it is ready until it exits.
CRASH = "[ $1 = --version ] || { sleep 3; exit 1; }"


def pods(app):
    return [pod for pod in get("-n", "fencefs", "pods", f"--selector=app={app}")["items"] if "deletionTimestamp" not in pod["metadata"]]


def nodes_with(app, tag):
    return {pod["spec"]["nodeName"] for pod in pods(app) if f':{tag}"' in json.dumps(pod["spec"])}


def assert_stops_early(program, field, tag):
    # That is time enough for a second node.
    with pytest.raises(ChildProcessError, match="UPGRADE FAILED"):
        helm("upgrade", "fencefs", CHART, "--reuse-values", f"--set={field}={tag}", "--wait", "--timeout=30s", program=program)
    eventually(lambda: nodes_with("fencefs-csi", tag))
    (spared,) = set(NODES) - nodes_with("fencefs-csi", tag)
    start(shared_claim(tag), writer(tag, tag, spared))
    assert_advances(*NODES, tag)
    kubectl("delete", "pod,pvc", tag, WAIT)
    assert all(len(nodes_with(app, tag)) <= 1 for app in ("fencefs", "fencefs-csi", "fencefs-reservation"))
    assert any(map(is_ready, pods("fencefs-binder")))
    helm("rollback", "fencefs", program=program)
    wait_for_daemon_sets()
    assert_advances(*NODES)


@pytest.mark.parametrize("program", ["helm", HELM_3], ids=["helm4", "helm3"])
def test_a_bad_upgrade_stops_at_one_node_and_fails_no_call(program):
    load_programs("last")
    for image in ("fencefs", "fencefs-csi"):
        cluster("import", f"{REGISTRY}/{image}:crashing", STATE / "busybox", f'"Entrypoint": ["/bin/sh", "-c", "{CRASH}", "sh"]')
    kubectl("label", "nodes", *NODES, "fencefs=yes")
    values = f"image.registry={REGISTRY},image.tag=last,sidecars.registry={REGISTRY},sharedOnly=true,daemon.maxWait=none"
    options = ["--create-namespace", f"--set={values}", "--set=driver.extraArgs={--claim-check-interval=3}"]
    helm("install", "fencefs", RELEASE / "packaging/helm/fencefs", *options, program=program)
    wait_for_daemon_sets()
    start(shared_claim("cache"), *(writer(node, "cache", node) for node in NODES))
    assert_advances(*NODES)

    helm("upgrade", "fencefs", CHART, "--reuse-values", "--set=image.tag=", "--wait", WAIT, program=program)
    wait_for_daemon_sets()
    assert [pod["spec"]["priority"] for pod in pods("fencefs-reservation")] == [10**9] * 2
    assert_stops_early(program, "image.tag", "missing")
    assert_stops_early(program, "image.tag", "crashing")
    assert_stops_early(program, "sidecars.registrarTag", "misspelt")

    helm("rollback", "fencefs", "1", program=program)
    wait_for_daemon_sets()
    assert_advances(*NODES)
    assert_undisturbed()
    uninstall()
