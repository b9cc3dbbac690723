"""Calls that are cut off or come out of order, and processes that die or hang."""

import itertools
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from host import MIB, TIMEOUT, TOOLS, kill, mounts_below, require, run, wait_until
from kubelet import Kubelet, code, inline_handle, retry


def unused_id(kubelet, name, **fields):
    """The ID that a claim of this name will get."""
    volume = kubelet.create(name, **fields)
    kubelet.delete(volume)
    return volume


def test_calls_in_any_order_match_a_model(node, kubelet):
    volume, target = unused_id(kubelet, "a"), node.target("pod")
    arguments = {"create": ["a"], "publish": [volume, target], "unpublish": [volume, target], "delete": [volume]}
    exists = published = False
    for call in itertools.chain(*itertools.permutations(arguments)):
        expected = "OK"
        if call == "publish" and not exists:
            expected = "NOT_FOUND"
        elif call == "delete" and published:
            expected = "FAILED_PRECONDITION"
        elif call in ("create", "delete"):
            exists = call == "create"
        else:
            published = call == "publish"
        assert code(getattr(kubelet, call), *arguments[call]) == expected
        assert (list(node.tenants()), mounts_below(node.pods)) == ([volume] * exists, [target] * published)
        assert code(kubelet.stats, volume, target) == ("OK" if published else "NOT_FOUND")


@pytest.mark.parametrize("victim", ["caller", "driver", "daemon"])
def test_a_call_that_is_cut_off_is_finished_by_its_repetition(node, kubelet, victim):
    def cut_off(call, *arguments):
        # Of two equal calls one takes the volume and waits for the daemon. The other's refusal proves it.
        callers = [Kubelet(node.socket, repeats=1) for _ in range(2)]
        with ThreadPoolExecutor() as pool, node.daemon_hung():
            results = [pool.submit(code, getattr(caller, call), *arguments) for caller in callers]
            wait_until(lambda: any(result.done() for result in results) and all(caller.pending for caller in callers))
            if victim == "caller":
                for caller in callers:
                    caller.pending.cancel()
                assert code(getattr(kubelet, call), *arguments) == "ABORTED"
            else:
                kill(getattr(node, victim))
        assert {result.result() for result in results} == {
            "ABORTED",
            "CANCELLED" if victim == "caller" else "UNAVAILABLE",
        }
        if victim != "caller":
            getattr(node, f"start_{victim}")()
        retry(getattr(kubelet, call), *arguments)
        return len(node.tenants()), len(mounts_below(node.pods))

    volume, inline, target = unused_id(kubelet, "a"), inline_handle("pod"), node.target("pod")
    assert cut_off("create", "a") == (1, 0)
    assert cut_off("publish", volume, target) == (1, 1)
    (target / "key").write_text("private value")
    kubelet.unpublish(volume, target)
    assert cut_off("delete", volume) == (0, 0)
    assert cut_off("publish_inline", inline, target) == (1, 1)
    (target / "key").write_text("private value")
    assert cut_off("unpublish", inline, target) == (0, 0)
    assert not node.disk_holds(b"private value")


def test_half_done_work_is_finished(node, kubelet):
    parameters = {"uid": "7", "reserve": "200Mi"}
    volume, target = unused_id(kubelet, "a", size=200 * MIB, parameters=parameters), node.target("pod")
    (node.mount / volume).mkdir()
    run(TOOLS / "fencefs", "quota", node.mount, "--tenant", volume, "--reserve=200Mi")
    kubelet.create("a", 200 * MIB, parameters=parameters)
    assert node.tenants()[volume]["quota_bytes"] == 200 * MIB
    target.mkdir()
    assert run("stat", "--format=%u %a", kubelet.publish(volume, target)) == "7 700"
    run("umount", target)
    kubelet.unpublish(volume, target)
    run(TOOLS / "fencefs", "remove-all", node.mount, "--tenant", volume, "--no-wait")
    retry(kubelet.delete, volume)
    assert node.tenants() == {} and not target.exists()


def test_a_refused_removal_is_not_reported_as_a_deletion(node, kubelet):
    volume = kubelet.create("a")
    key = node.mount / volume / "key"
    key.write_text("value")
    stranger = (node.store / os.getxattr(key, "user.fencefs.path").decode()).with_name("stranger")
    stranger.write_text("not a record")
    assert code(kubelet.delete, volume) == "INTERNAL"
    assert "stranger" in node.driver_log.read_text() and key.exists()
    stranger.unlink()
    kubelet.delete(volume)


def test_a_claim_is_unpublished_while_the_daemon_hangs_or_is_dead(node, kubelet):
    volume = kubelet.create("a")
    first, second = (kubelet.publish(volume, node.target(pod)) for pod in "ab")
    with node.daemon_hung():
        kubelet.unpublish(volume, first)
    kill(node.daemon)
    assert kubelet.stats(volume, second).volume_condition.abnormal
    kubelet.unpublish(volume, second)
    assert mounts_below(node.pods) == []


def test_a_failed_disk_makes_a_volume_abnormal(node):
    require("loop")
    image = node.root / "drive"
    run("mkfs.ext4", "-q", "-b4096", image, "64M")
    run("mount", "-o", "loop", image, node.store)
    (node.store / "lost+found").rmdir()
    node.start_daemon()
    node.start_driver()
    kubelet = Kubelet(node.socket)
    volume = kubelet.create("a")
    target = kubelet.publish(volume, node.target("pod"))
    assert not kubelet.stats(volume, target).volume_condition.abnormal
    run("xfs_io", "-xc", "shutdown", node.store)
    with pytest.raises(OSError):
        (target / "key").write_text("value")
    wait_until(lambda: "disk" in kubelet.stats(volume, target).volume_condition.message)
    assert kubelet.stats(volume, target).volume_condition.abnormal


def test_nothing_is_done_without_a_mount_of_the_whole_store(node, kubelet):
    def refuses():
        assert not kubelet.call("Probe").ready.value
        assert code(kubelet.create, "b") == code(kubelet.delete, volume) == "UNAVAILABLE"
        assert code(kubelet.publish, volume, node.target("pod")) == "UNAVAILABLE"
        assert os.listdir(node.mount) == []

    volume = kubelet.create("a")
    run(TOOLS / "fencefs", "umount", node.mount)
    refuses()
    node.start_daemon("--tenant=default")
    refuses()


@pytest.mark.parametrize(("end", "supervised"), [("kill", False), ("terminate", False), ("terminate", True)])
def test_volumes_are_rebound_with_their_options_after_a_new_mount(node, end, supervised):
    node.start_daemon(supervised=supervised)
    node.start_driver()
    kubelet = Kubelet(node.socket)
    volume = kubelet.create("a")
    targets = {kubelet.publish(volume, node.target(str(ro)), readonly=ro): ro for ro in (True, False)}
    (node.mount / volume / "key").write_text("value")
    getattr(node.daemon, end)()
    node.daemon.wait(TIMEOUT)
    assert set(mounts_below(node.pods)) == set(targets)
    node.start_daemon()
    wait_until(lambda: not any(kubelet.stats(volume, target).volume_condition.abnormal for target in targets))
    for target, read_only in targets.items():
        assert (target / "key").read_text() == "value"
        assert bool(os.statvfs(target).f_flag & os.ST_RDONLY) == read_only
        retry(kubelet.unpublish, volume, target)
    assert mounts_below(node.pods) == []
