"""`fencefs-csi --daemon-cpu`, on directories that are laid out like a node's cgroups."""

import pytest
from host import wait_until

V1 = "cpu/kubepods/burstable/pod12-ab/cpu.shares"
V2 = "kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod12_ab.slice/cpu.weight"


def start_driver(node):
    node.start_driver("--daemon-cpu=250", "--namespace=kv", f"--node-root={node.root}")


def wait_for_log(node, words):
    wait_until(lambda: words in node.driver_log.read_text())


def write(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


@pytest.mark.parametrize(("path", "before", "after"), [(V1, "2", "256"), (V2, "1", "10"), (V2, "79", "79")])
def test_only_the_pods_weight_changes_and_it_never_falls(node, path, before, after):
    cgroups = node.root / "sys/fs/cgroup"
    own = cgroups / path
    others = [cgroups / path.replace("pod12", "pod012"), own.parent.parent / own.name]
    for file in (own, *others):
        write(file, before)
    if path == V2:
        (cgroups / "cgroup.controllers").touch()
    link_log(node.root, "kv_daemon_12-ab/fencefs")
    start_driver(node)
    wait_for_log(node, str(own))
    assert own.read_text() == after
    assert [file.read_text() for file in others] == [before, before]


def test_a_failure_is_a_warning_and_the_next_round_tries_again(node):
    link_log(node.root, "kv_daemon_12-ab/fencefs")
    start_driver(node)
    wait_for_log(node, "daemon.ownRequests.cpu: found no pod")
    shares = node.root / "sys/fs/cgroup" / V1
    write(shares, "")
    wait_for_log(node, "holds no number")
    write(shares, "2")
    wait_for_log(node, "from 2 to 256")


def link_log(root, directory):
    (root / "var/log/containers" / directory.replace("/", "-")).symlink_to(f"/var/log/pods/{directory}/0.log")


def test_the_driver_raises_only_the_daemons_pods_of_its_namespace(node):
    start_driver(node)
    wait_for_log(node, "found no pod of the namespace kv")
    link_log(node.root, "kv_gone_9/fencefs")
    weights = []
    for uid, logs in enumerate(["kv_csi_0/driver", "kv2_other_1/fencefs", "kv_old_2/fencefs", "kv_new_3/fencefs"]):
        weights.append(node.root / "sys/fs/cgroup" / V1.replace("12-ab", str(uid)))
        write(weights[-1], "2")
        link_log(node.root, logs)
    wait_until(lambda: node.driver_log.read_text().count("raised") >= 2)
    assert [file.read_text() for file in weights] == ["2", "2", "256", "256"]
