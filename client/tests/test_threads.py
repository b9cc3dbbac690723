"""The bound on a cache's threads."""

from mounts import PATIENCE, python

CODE = """
with fencefs.Cache(sys.argv[1:]) as cache:
    keys = [str(number) for number in range(500)]
    cache.put(keys, [b"x"] * len(keys))
    for _ in range(50):
        cache.submit_contains(keys)
    cache.drain()
    names = []
    for task in os.listdir("/proc/self/task"):
        try:
            names.append(open(f"/proc/self/task/{task}/comm").read().strip())
        except OSError:
            pass
assert 8 <= names.count("fencefs-lookup") <= 8 * 8 and len(names) <= 1 + 369, names
"""


def test_eight_drives_divide_the_threads_for_lookups(tmp_path):
    drives = [tmp_path / str(number) for number in range(8)]
    for drive in drives:
        drive.mkdir()
    with python(CODE, *drives) as process:
        assert process.wait(PATIENCE) == 0
