"""Retentions on real mounts: the library's calls, the attribute, the command, and the adapters' hints."""

import errno
import os
import subprocess
from types import SimpleNamespace as Record

import fencefs
import pytest
from fencefs import _retention, _vllm_requests
from fencefs._retention import HINT, Retentions, hint_in
from mounts import PATIENCE, PROGRAM, SIZE, names, put, python, wait_for
from test_adapters_alone import Sglang, Vllm

RETAIN = "user.fencefs.retain"


def minutes(path):
    """What the file's retention has left, rounded up, or 0."""
    try:
        return -(-int(os.getxattr(path, RETAIN)) // 60)
    except OSError as error:
        assert error.errno == errno.ENODATA
        return 0


def counts(mount):
    (tenant,) = mount.status()["tenants"]
    return tenant["retained_bytes"], tenant["refused_retentions"]


def test_retained_keys_outlast_evictions_a_reload_and_a_crash_until_they_are_released(mounts):
    # More keys, and more bytes of names, than one ioctl takes.
    drives, keys = [mounts(), mounts()], names("k", 150) + names("long/" * 60, 60)
    with fencefs.Cache([drive.tenant for drive in drives], namespace="model") as cache:
        assert all(put(cache, [*keys, "plain"], 10))
        retained = cache.retain(["absent", *keys], 3600)
        assert retained == [False] + [True] * len(keys) and not any(retained.failed)
    drives[0].run("mount", drives[0].store, drives[0].root, "--reload")
    drives[1].kill()
    subprocess.run(["umount", "--lazy", drives[1].root], check=True)
    drives[1].start()
    for drive in drives:
        drive.run("evict", drive.root, 0)
    with fencefs.Cache([drive.tenant for drive in drives], namespace="model") as cache:
        assert cache.contains([*keys, "plain"]) == [True] * len(keys) + [False]
        assert cache.release([*keys, "plain"]) == [True] * len(keys) + [False]
    for drive in drives:
        drive.evict_all()


def test_a_prompt_is_retained_from_its_start_as_far_as_it_fits(mounts):
    mount, keys = mounts(), names("k", 8)
    mount.run("quota", mount.root, "--tenant", "default", f"{11 * SIZE}B")
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, keys)) and put(cache, ["tiny"], 1) == [True]
        retained = cache.retain([*keys, "tiny"], 60)
        assert retained == [True] * 5 + [False] * 4 and retained.failed == [False] * 5 + [True] * 4 and "limit for pins" in retained.error
        assert counts(mount) == (5 * os.stat(mount.tenant / keys[0]).st_blocks * 512, 1) and cache.stats()["drives"][0]["errors"] == 0
        assert all(put(cache, names("new", 20))) and cache.contains(keys) == [True] * 5 + [False] * 3
    metrics = (mount.root / ".fencefs/metrics").read_text()
    assert f'fencefs_tenant_retained_bytes{{tenant="default"}} {counts(mount)[0]}\n' in metrics
    assert 'fencefs_tenant_refused_retentions_total{tenant="default"} 1\n' in metrics
    mount.remove_all()
    assert (mount.status()["keys"], counts(mount)[0]) == (0, 0)


def test_the_attribute_follows_a_value_through_writes_and_renames(mount):
    path, other = mount.tenant / "a", mount.tenant / "b"
    with path.open("wb") as value:
        value.write(b"first")
        os.setxattr(value.fileno(), RETAIN, b"600")
        assert minutes(value.fileno()) == 10
    os.setxattr(path, RETAIN, b"60")
    path.write_bytes(b"second")
    path.rename(other)
    with fencefs.Cache(mount.tenant) as cache:
        assert put(cache, ["b"]) == [True]
    assert (minutes(other), os.getxattr(other, "user.fencefs.pin"), os.listxattr(other)) == (10, b"0", [])
    for target, value, number in [(other, b"1h", errno.EINVAL), (other, b"-1", errno.EINVAL), (mount.tenant, b"1", errno.EISDIR)]:
        with pytest.raises(OSError) as refusal:
            os.setxattr(target, RETAIN, value)
        assert refusal.value.errno == number
    os.removexattr(other, RETAIN)
    assert (minutes(other), counts(mount)) == (0, (0, 0))


def test_the_command_retains_until_the_deadline_or_an_unpin(mounts):
    mount = mounts()
    mount.run("quota", mount.root, "--tenant", "default", f"{5 * SIZE}B")
    brief, long, refused, tiny = paths = [mount.tenant / name for name in "abcd"]
    for path in paths:
        path.write_bytes(bytes(0 if path == tiny else SIZE))
    mount.run("pin", "--for", "1h", long)
    done = subprocess.run([PROGRAM, "pin", "--for", "500ms", *paths], check=False, capture_output=True, text=True)
    assert done.returncode == 1 and f"cannot pin {refused} (file 3 of 4)" in done.stderr and minutes(tiny) == 0
    wait_for(lambda: counts(mount)[0] < 2 * SIZE)
    assert brief.exists() and minutes(long) == 60
    assert subprocess.check_output([PROGRAM, "pin", "--list", mount.root], text=True) == f"{long}\n"
    assert " retained  1 retention refused\n" in subprocess.check_output([PROGRAM, "status", mount.root], text=True)
    mount.run("unpin", long)
    # An eviction ends at 0 bytes, and so may leave an empty value.
    tiny.unlink()
    mount.evict_all()


def test_a_release_needs_write_permission_and_ends_no_endless_pin(mounts):
    mount = mounts()
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, ["pinned", "retained"]))
        mount.run("pin", mount.tenant / "pinned")
        assert all(cache.retain(["pinned", "retained"], 60)) and all(cache.release(["pinned"]))
        for seconds in (0, -1, float("nan"), float("inf")):
            with pytest.raises(ValueError, match="seconds must be"):
                cache.retain(["retained"], seconds)
    mount.tenant.chmod(0o1777)
    code = """
os.chroot(sys.argv[1])
os.setgid(1234), os.setuid(1234)
with fencefs.Cache("/default") as cache:
    assert "Permission denied" in cache.release(["retained"]).error
    assert "Permission denied" in cache.retain(["retained"], 600).error
"""
    with python(code, mount.root) as process:
        assert process.wait(PATIENCE) == 0
    assert os.getxattr(mount.tenant / "pinned", "user.fencefs.pin") == b"1" and minutes(mount.tenant / "retained") == 1


def test_a_plain_directory_retains_nothing(tmp_path):
    with fencefs.Cache(tmp_path) as cache:
        assert put(cache, ["a"]) == [True]
        retained = cache.retain(["a"], 60)
    assert (retained, retained.failed) == ([False], [True]) and "not on a fencefs mount" in retained.error


def envelope(payload):
    return Record(actions=[Record(action_type="cpu.retain", payload={}), Record(action_type="fencefs", payload=payload)])


@pytest.mark.parametrize("hint", ["3600", True, -1, float("nan"), [1], {}])
def test_a_malformed_hint_is_ignored_with_one_warning(caplog, hint):
    retentions = Retentions("vllm", 60)
    hints = [hint_in({HINT: hint}), hint_in(None, envelope({"retain_seconds": hint})), hint_in("text", envelope({"seconds": 1}))]
    assert [retentions.seconds_of(each) for each in hints] == [0] * 3 and len(caplog.records) == 1
    assert [retentions.seconds_of(each) for each in (None, 0, 1.5, 10**400)] == [0, 0, 1.5, 60]


@pytest.mark.parametrize(("longest", "expected"), [(None, 0), (600, 10)])
@pytest.mark.parametrize("engine", [Vllm, Sglang])
def test_a_hint_covers_the_blocks_in_memory_and_those_that_are_stored_later(mounts, engine, longest, expected):
    mount = mounts()
    engine = engine(mount, max_retain_seconds=longest)
    engine.serve([], ["first", "other"])
    if isinstance(engine, Vllm):
        begin = engine.tier.on_new_request
        engine.tier.on_new_request = lambda request: vars(request).update(kv_transfer_params={HINT: 3600}) or begin(request)
        # The put ends after its request.
        engine.cache.drain, drain = lambda: None, engine.cache.drain
        engine.tier.get_finished_jobs = lambda: [Record(transfer_bytes=0)]
        engine.serve(["first"], ["second"])
        drain()
        engine.tier.drain_jobs()
    else:
        assert engine.backend.consumes_kv_hints() == bool(longest)
        # SGLang leaves the last node that it has matched out of a lookup's prefix.
        engine.backend.batch_exists(["second"], Record(prefix_keys=None, extra_info={"kv_hints": envelope({"retain_seconds": 3600})}))
        engine.serve(["first"], ["second"])
    engine.close()
    name = (lambda key: key.encode().hex()) if isinstance(engine, Vllm) else str
    assert [minutes(*mount.tenant.glob(f"*/{name(key)}")) for key in ("first", "second", "other")] == [expected, expected, 0]


def test_a_longer_retention_outlasts_a_crash_and_reaches_an_overwrite(mounts):
    mount, keys = mounts(), ["plain", "overwritten"]
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, keys)) and all(cache.retain(keys, 600))
        with (mount.tenant / "overwritten").open("wb", buffering=0) as value:
            value.write(b"new")
            assert all(cache.retain(keys, 36000)) and all(cache.retain(keys, 1200))
    mount.kill()
    subprocess.run(["umount", "--lazy", mount.root], check=True)
    mount.start()
    assert all(500 < minutes(mount.tenant / key) <= 600 for key in keys)


@pytest.mark.parametrize(("longest", "expected"), [(None, [90, 90, 90, 90]), (60, [60, 60, 0, 30]), (0, [0, 0, 0, 0])])
def test_the_default_applies_without_a_valid_hint_and_within_the_maximum(longest, expected):
    assert list(map(Retentions("vllm", longest, 90).seconds_of, [None, "an hour", 0, 30])) == expected
    with pytest.raises(ValueError, match="default_retain_seconds must be"):
        Retentions("vllm", longest, "90")


@pytest.mark.parametrize(("policy", "given", "expected"), [
    ("24h", None, {HINT: 86400}), ("24h", {HINT: 5, "other": 1}, {HINT: 5, "other": 1}), ("in_memory", None, None),
])
def test_openais_member_becomes_a_hint(policy, given, expected):
    convert = _vllm_requests._with_hint(lambda request: request.kv_transfer_params)
    assert convert(Record(prompt_cache_retention=policy, kv_transfer_params=given)) == expected


def test_a_further_turn_retains_each_old_block_once_and_puts_only_what_is_missing(mounts):
    mount, sent = mounts(), []
    engine = Vllm(mount, default_retain_seconds=3600)
    engine.serve([], ["lost", "kept"])
    assert engine.cache.delete([b"lost"]) == [True]
    engine.cache.submit_retain = lambda keys, seconds, submit=engine.cache.submit_retain: sent.extend(keys) or submit(keys, seconds)
    assert engine.serve([], ["lost", "kept", "new"]) == 2 * SIZE
    engine.close()
    assert sent.count(b"kept".hex()) == 1 and engine.cache.stats()["put"]["keys"] == 4 and engine.cache.stats()["touch"]["keys"] == 0
    assert [minutes(path) > 0 for path in mount.tenant.glob("*/[!.]*")] == [True] * 3


@pytest.mark.parametrize("jobs", [["abcd"], ["ab", "cd"], ["cd", "ab"]], ids="-".join)
def test_after_a_restart_a_retained_prompt_is_announced_from_its_start(mounts, jobs):
    mount = mounts()
    earlier = Vllm(mount)
    earlier.serve([], list("bcd"))
    earlier.close()
    engine = Vllm(mount, default_retain_seconds=3600, enable_kv_events=True)
    positions = {b"a": 1, b"b": 2, b"c": 3, b"d": 4}
    request = Record(req_id="0", _offload_key_positions=positions, get_offload_key_position=positions.get)
    engine.tier.on_new_request(request)
    for number, keys in enumerate(jobs):
        engine.tier.submit_store(Record(job_id=number, keys=list(map(str.encode, keys)), chunk_ids=[0] * len(keys), req_context=request))
    engine.tier.drain_jobs()
    announced = [key for event in engine.tier.take_events() for key in event.keys]
    engine.close()
    assert announced == list(positions)


def test_a_request_that_never_ends_is_renewed_in_time(mounts, monkeypatch):
    mount = mounts()
    clock = Record(monotonic=lambda: 0)
    monkeypatch.setattr(_retention, "time", clock)
    monkeypatch.setattr(_retention, "_POLL_SECONDS", 0.01)
    retentions = Retentions("sglang", 36000)
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, ["old", "new"]))
        retentions.ask(cache, ["old"], 200)
        retentions.begin(cache, ["old", "new"], 36000)
        cache.drain()
        assert minutes(mount.tenant / "old") < 500 < minutes(mount.tenant / "new")
        clock.monotonic = lambda: 100
        wait_for(lambda: minutes(mount.tenant / "old") > 500)


def test_a_touch_during_a_retention_counts_after_it(mounts):
    mount = mounts("--evict", "lru", "--size", 100 * (SIZE * 3 // 2))
    keys = ["touched", "unused-0", "unused-1"]
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, keys)) and all(cache.retain(keys, 3600))
        assert cache.touch(["touched", "absent"]) == [True, False]
        assert all(cache.release(keys))
    # After a restart no value is protected as just written.
    mount.run("umount", mount.root)
    mount.start()
    (mount.root / ".fencefs/control").write_text("evict to=1\n")
    assert os.listdir(mount.tenant) == ["touched"]


def test_a_touch_of_a_retained_key_still_needs_permission(mounts):
    mount = mounts()
    keys = ["open", "closed later", "of another user"]
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, keys))
        for key, mode in zip(keys, (0o666, 0o666, 0o600), strict=True):
            os.chmod(mount.tenant / key, mode)
        assert all(cache.retain(keys, 3600))

    def check_as_user(condition):
        mount.tenant.chmod(0o1777)
        code = f"""
os.chroot(sys.argv[1])
os.setgid(1234), os.setuid(1234)
with fencefs.Cache("/default") as cache:
    assert {condition}
"""
        with python(code, mount.root) as process:
            assert process.wait(PATIENCE) == 0

    check_as_user(f"cache.retain({keys}, 3600) == [True, True, False]")
    os.chmod(mount.tenant / "closed later", 0o600)
    check_as_user(f"cache.touch({keys}) == [True, False, False]")


def test_a_block_whose_retention_was_refused_is_still_touched(mounts):
    mount, keys, retentions = mounts(), names("k", 8), Retentions("vllm", 3600)
    mount.run("quota", mount.root, "--tenant", "default", f"{11 * SIZE}B")
    with fencefs.Cache(mount.tenant) as cache:
        retentions.ask(cache, keys, 3600)
        cache.drain()
        assert all(put(cache, keys))
        retentions.stored(cache, keys)
        cache.drain()
        cache.completions()
        assert list(retentions.to_touch([*keys, "other"])) == [*keys[5:], "other"]


class SglangWithTree(Sglang):
    """Stands for SGLang's radix tree. The nodes 1, 2 and 3 have the pages of the prompt "abc"."""

    pp_size, buffer_pipeline = 1, None
    tree_core = Record(get_prefix_hash_values=lambda node: list("abc"[: node - 1]), get_hash_values=lambda node: ["abc"[node - 1]],
                       get_parent_node_id=lambda node: node - 1, is_root=lambda node: not node, is_backuped=lambda node: True)

    def on_release(self, req, *, checkpointed): ...

    def checkpoint_into_tree(self, req, *, up_to): ...

    def write_backup_storage(self, node):
        self.serve(self.tree_core.get_prefix_hash_values(node), self.tree_core.get_hash_values(node))


@pytest.mark.parametrize("is_streaming", [False, True])
def test_sglang_stores_a_retained_start_again_but_no_page_that_it_is_still_copying(mounts, is_streaming):
    mount = mounts()
    engine = SglangWithTree(mount, default_retain_seconds=3600)
    engine.write_backup_storage(2)
    engine.ongoing_write_through = {3: Record(publish_node_ids=[3])}
    engine.on_release(Record(last_node=object(), kv_hints=None), checkpointed=True)
    request = Record(last_node=3, kv_hints=None, session=Record(streaming=is_streaming))
    engine.checkpoint_into_tree(request, up_to=3)
    engine.on_release(request, checkpointed=not is_streaming)
    assert engine.cache.contains(list("abc")) == [True, True, False]
    engine.write_backup_storage(3)
    engine.close()
    assert [minutes(path) > 0 for path in mount.tenant.glob("*/[!.]*")] == [True] * 3 and engine.cache.stats()["put"]["keys"] == 3


def test_a_long_turn_of_sglang_retains_each_old_page_once(mounts):
    engine = SglangWithTree(mounts(), default_retain_seconds=3600)
    engine.serve([], ["a"])
    engine.on_release(Record(last_node=1, kv_hints=None), checkpointed=True)
    sent = []
    engine.cache.submit_retain = lambda keys, seconds, submit=engine.cache.submit_retain: sent.extend(keys) or submit(keys, seconds)
    assert engine.backend.batch_exists(["b"], Record(prefix_keys=["a"])) == 0
    engine.serve(["a"], ["b"])
    engine.on_release(Record(last_node=2, kv_hints=None), checkpointed=True)
    engine.close()
    assert sent.count("a") == 1


def test_a_request_that_sglang_aborts_after_its_lookup_has_its_whole_retention(mounts):
    mount = mounts()
    engine = SglangWithTree(mount, max_retain_seconds=36000)
    engine.serve([], ["a"])
    for seconds in (24000, 36000):
        hints = Record(actions=[Record(action_type="fencefs", payload={"retain_seconds": seconds})])
        assert engine.backend.batch_exists(["a"], Record(prefix_keys=[], extra_info={"kv_hints": hints})) == 1
        engine.on_release(Record(last_node=1, kv_hints=hints), checkpointed=False)
    engine.cache.drain()
    engine.close()
    assert minutes(*mount.tenant.glob("*/a")) > 500
