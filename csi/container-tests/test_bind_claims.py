"""`fencefs-csi bind-claims` with a stand-in for the API. scripts/test-cluster has the real one, and lets it die."""

from pathlib import Path

import pytest
from host import wait_until

ZONES = [{"key": "zone", "values": ["a", "b"]}, {"key": "pool", "values": ["gpu"]}]
SPARE = [{"key": "pool", "values": ["spare"]}]


def test_allowed_topologies_are_honoured_or_reported(claims_api):
    topologies = [{"matchLabelExpressions": rules} for rules in (ZONES, SPARE)]
    claims_api.add_claim("confined", {}, allowedTopologies=topologies)
    claims_api.add_claim("free", {}, allowedTopologies=[])
    csi = {"driver": "csi.fencefs", "volumeHandle": "csi-shared.older.00000000"}
    older = {"storageClassName": "confined", "claimRef": {"namespace": "default", "name": "older"}, "csi": csi}
    claims_api.objects["persistentvolumes"].append({"metadata": {"name": "older"}, "spec": older})
    with claims_api.binder():
        wait_until(lambda: len(claims_api.volumes) == 2)
        terms = [{"matchExpressions": [rule | {"operator": "In"} for rule in rules]} for rules in (ZONES, SPARE)]
        assert claims_api.volumes["confined"]["spec"]["nodeAffinity"] == {"required": {"nodeSelectorTerms": terms}}
        assert "nodeAffinity" not in claims_api.volumes["free"]["spec"]
        wait_until(lambda: claims_api.warnings)
    assert claims_api.warnings["older"]["reason"] == "TopologiesIgnored"


def refusal(code):
    return {"kind": "Status", "status": "Failure", "code": code}


@pytest.mark.parametrize(
    ("faults", "requests"),
    [
        ([(429, refusal(429)), (200, {"type": "ERROR", "object": refusal(429)})], ["list", "watch", "watch", "watch"]),
        ([(410, refusal(410))], ["list", "watch", "list"]),
    ],
)
def test_a_throttled_watch_keeps_its_place_and_a_refused_one_lists_again(claims_api, faults, requests):
    claims_api.class_faults += faults
    with claims_api.binder():
        wait_until(lambda: len(claims_api.class_requests) >= len(requests))
    assert claims_api.class_requests[: len(requests)] == requests


def test_the_kernel_probes_an_idle_watch(claims_api):
    def has_keepalive_timer():
        sockets = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
        return any(row[2].endswith(f":{claims_api.server_port:04X}") and row[5].startswith("02:") for row in sockets)

    with claims_api.binder():
        wait_until(lambda: "watch" in claims_api.class_requests and has_keepalive_timer())
