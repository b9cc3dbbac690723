"""The driver beside a stand-in, while the store is being opened."""

import fcntl
from concurrent.futures import ThreadPoolExecutor

from host import TOOLS, run
from kubelet import Kubelet, code


def test_a_volume_is_published_at_once_and_a_new_one_waits_for_the_stores_size(node):
    node.start_daemon()
    node.start_driver()
    kubelet = Kubelet(node.socket, 1)
    volume = kubelet.create("old")
    run(TOOLS / "fencefs", "umount", node.mount)
    with ThreadPoolExecutor(1) as thread, (node.store / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        node.start_daemon("--max-wait=0s")
        too_large = thread.submit(code, kubelet.create, "new", 1 << 40)
        kubelet.publish(volume, node.target("pod"))
        assert node.status()["state"] == "opening"
    assert too_large.result() == "OUT_OF_RANGE"
    (node.target("pod") / "key").write_bytes(bytes(100_000))
