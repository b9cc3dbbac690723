"""The chart under a platform's rules and tools, and with an API server that stops answering."""

import pytest
from cluster import (
    CHART,
    HELM_3,
    OF_CHART,
    REGISTRY,
    WAIT,
    apply,
    assert_clean_nodes,
    eventually,
    fencefs,
    get,
    helm,
    install,
    kubectl,
    on,
    shared_claim,
    uninstall,
    wait_for_daemon_sets,
)

REGISTRIES = f"--set=image.registry={REGISTRY},sidecars.registry={REGISTRY}"


@pytest.fixture(autouse=True)
def namespace():
    apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "fencefs"}})
    kubectl("label", "node", "node1", "fencefs=yes")


def rule(kind, **spec):
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": "rule", "namespace": "fencefs"}, "spec": spec}


def test_the_chart_installs_and_erases_under_a_limit_range_and_a_quota():
    limits = {"type": "Container", "min": {"cpu": "10m"}, "default": {"cpu": "500m", "memory": "512Mi"}}
    apply(rule("LimitRange", limits=[limits]), rule("ResourceQuota", hard={"limits.cpu": "100", "limits.memory": "100Gi"}))
    try:
        requests = [f"--set={part}.resources.requests.cpu=10m" for part in ("driver", "sidecars", "binder", "helpers")]
        install(*requests, "--set=daemon.ownRequests.cpu=250m,drive.size=10Ti")
        with pytest.raises(ChildProcessError, match=r"(?s)problem +memory .* of the 512 MiB .*daemon\.resources\.limits\.memory"):
            fencefs("node1", "doctor", "/srv/fencefs/mnt")
        uninstall()
    finally:
        kubectl("-n", "fencefs", "delete", "limitrange,resourcequota", "rule")


def apply_rendered(*options):
    kubectl("apply", "-f", "-", text=helm("template", "fencefs", CHART, REGISTRIES, *options))
    kubectl("-n", "fencefs", "rollout", "status", "daemonsets,deployments", "--selector=app.kubernetes.io/name=fencefs", WAIT)


def erasing_pods():
    return get("-n", "fencefs", "pods", "--selector=app in (fencefs-erase, fencefs-erase-check)")["items"]


def test_erasing_starts_and_ends_without_pruning():
    for _ in range(2):
        apply_rendered()
        eventually(lambda: not erasing_pods())
        on("node1", "test", "-e", f"{OF_CHART}/store/lock")
        apply_rendered("--set=erase=true")
        assert_clean_nodes()
    kubectl("delete", "-f", "-", text=helm("template", "fencefs", CHART))
    eventually(lambda: not get("-n", "fencefs", "pods")["items"])
    kubectl("label", "node", "node1", "fencefs-")


@pytest.mark.parametrize("program", ["helm", HELM_3], ids=["helm4", "helm3"])
def test_no_erasing_pod_outlives_a_failed_upgrade(program):
    helm("install", "fencefs", CHART, REGISTRIES, "--wait", WAIT, program=program)
    upgrade = ["upgrade", "fencefs", CHART, "--reuse-values"]
    with pytest.raises(ChildProcessError, match="UPGRADE FAILED"):
        helm(*upgrade, "--set=erase=true,image.tag=missing", "--wait", "--timeout=10s", program=program)
    eventually(erasing_pods)
    helm(*upgrade, "--set=erase=false", program=program)
    wait_for_daemon_sets()
    assert not erasing_pods()
    uninstall()


def test_the_binder_notices_a_frozen_api_server():
    kubectl("label", "node", "node1", "fencefs-")
    install("--set=sharedOnly=true")
    (binder,) = get("-n", "fencefs", "pods")["items"]
    log = f"cat /var/log/pods/*_{binder['metadata']['uid']}/binder/*.log"
    server = on("control", "pgrep", "--exact", "kube-apiserver")
    on("control", "kill", "-STOP", server)
    try:
        eventually(lambda: "cannot watch" in on(binder["spec"]["nodeName"], "sh", "-c", log))
    finally:
        on("control", "kill", "-CONT", server)
    apply(shared_claim("cache"))
    eventually(lambda: get("pvc", "cache")["status"]["phase"] == "Bound")
    uninstall()
