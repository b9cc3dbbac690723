"""The native plug-in, which imports nothing of LMCache."""

import os
import select

from fencefs.lmcache import FencefsConnector
from mounts import PATIENCE


def test_salts_go_to_their_tenants_within_one_batch(mounts):
    def finish(batch):
        while not (done := connector.drain_completions()):
            assert select.select([connector.event_fd()], [], [], PATIENCE)[0]
        assert [each[0] for each in done] == [batch] and not select.select([connector.event_fd()], [], [], 0)[0]
        return done[0][1], done[0][3]

    mount = mounts()
    connector = FencefsConnector(str(mount.tenant), {"salt a": str(mount.root / "a")})
    keys = ["org/model@0@0@01@salt a", "org/model@0@0@01", "org/model@0@0@01@other"]
    assert finish(connector.submit_batch_set(keys, [b"one", b"two", b"six"])) == (True, [True] * 3)
    assert os.listdir(mount.root / "a" / "lmcache") == ["org%2Fmodel@0@0@01@salt a"]
    buffers = [bytearray(3) for _ in keys]
    assert finish(connector.submit_batch_get(keys, buffers)) == (True, [True] * 3) and buffers == [b"one", b"two", b"six"]
    mount.remove_all()
    assert finish(connector.submit_batch_exists(keys)) == (True, [True, False, False])
    assert finish(connector.submit_batch_exists([])) == (True, [])
    mount.kill()
    assert finish(connector.submit_batch_set(keys, buffers)) == (False, [False] * 3)
    connector.close()
