"""The commands of docs/kubernetes.md, as they are written, with a real vLLM on the CPU."""

import json
import re

from cluster import NODES, REGISTRY, assert_clean_nodes, fencefs, get, kubectl, on, tenants
from host import TOP
from images import load_own, load_vllm

ANSWER = r"(\d+) of (\d+) tokens were cached; the answer is (.*)"


def commands(text):
    blocks = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    return "".join(blocks).replace("\\\n", "").splitlines()


def follow(lines):
    variables = [f"REGISTRY={REGISTRY}", f"SIDECARS={REGISTRY}", "NODE=node2"]
    return on("control", "env", f"--chdir={TOP}", *variables, "bash", "-euo", "pipefail", "-c", "\n".join(lines), seconds=3600)


def test_the_guide_leads_to_a_hit_after_a_rollout_and_back_out():
    first_steps = (TOP / "docs/kubernetes.md").read_text().partition("\n## The chart\n")[0]
    way_in, checks, way_out = map(commands, re.split(r"\n## (?:Look inside|Back out)\n", first_steps))
    assert len(way_in) <= 6
    load_own("fencefs-adapters")
    load_vllm()
    gpu = [{"op": "add", "path": "/status/capacity/nvidia.com~1gpu", "value": "1"}]
    kubectl("patch", "node", "node2", "--subresource=status", "--type=json", "--patch", json.dumps(gpu))
    said = follow(way_in)
    print(said)
    (computed, tokens, first), (loaded, _, second) = re.findall(ANSWER, said)
    assert int(computed) == 0 and int(tokens) > 1000 and int(loaded) >= int(tokens) - 64
    assert first == second
    (volume,) = tenants("node2").values()
    assert volume["hits"] > 0 and volume["quota_bytes"] == 100 << 30

    print(follow(checks))
    assert "systemctl" not in fencefs("node2", "doctor", "/srv/fencefs/mnt")
    follow(way_out)
    assert_clean_nodes()
    kinds = "namespaces,priorityclasses,storageclasses,csidrivers,clusterroles,clusterrolebindings,persistentvolumes,deployments,services"
    assert not re.findall(".*(?:fencefs|vllm|persistentvolume/).*", kubectl("get", kinds, "-o", "name"))
    assert not [label for label in get("node", NODES[1])["metadata"]["labels"] if "fencefs" in label]
