"""The daemon and the binder read the same words. The binder has no daemon to ask, and so has parsers of its own."""

import errno

from host import wait_until

REFUSED = "refused"
# Each word with its seconds.
TIMES = {
    "24h": 86400,
    "1h30m": 5400,
    "1.5Min": 90,
    "7days": 604800,
    "2000ms": 2,
    "0.5s499ms999us1000ns": 1,
    "1h0": 3600,
    "213503d": 213503 * 86400,
    "0": None,
    "None": None,
}
TIMES |= dict.fromkeys(["500ms", "1.5s", "24", "00", "1m30", "5M", "1y", "h", "213504d", "213503d1d"], REFUSED)
TIMES |= dict.fromkeys([".5h", "1.h", "1.2.3h", "1h.5m", "0.0ns", "1.0000000000s"], REFUSED)
# Each word with its bytes for the daemon and for the driver. They differ on purpose where Kubernetes has another
# rule, so the driver gives the daemon only bytes.
SIZES = {
    "2Mi": (2 << 20, 2 << 20),
    "1.5MiB": (3 << 19, 3 << 19),
    "2MB": (2_000_000, 2_000_000),
    "2097152": (2 << 20, 2 << 20),
    "4096B": (4096, 4096),
    "-1Mi": (REFUSED, REFUSED),
    "1,5Mi": (REFUSED, REFUSED),
    "2X": (REFUSED, REFUSED),
    "2M": (2 << 20, 2_000_000),
    "2m": (2 << 20, REFUSED),
    "2e6": (REFUSED, 2_000_000),
    "4096": (REFUSED, 4096),
}


def test_the_daemon_reads_the_table(node):
    node.start_daemon()
    (node.mount / "a").mkdir()

    def read(setting, member):
        try:
            (node.mount / ".fencefs/control").write_text(f"quota tenant=a {setting}\n")
        except OSError as error:
            assert error.errno == errno.EINVAL
            return REFUSED
        return node.tenants()["a"].get(member)

    assert {word: read(f"ttl={word}", "ttl_seconds") for word in TIMES} == TIMES
    assert {word: read(f"reserve={word}", "reserve_bytes") for word in SIZES} == {word: size for word, (size, _) in SIZES.items()}


def test_the_binder_reads_the_table(claims_api):
    expected = {("ttl", word): REFUSED if seconds == REFUSED else word for word, seconds in TIMES.items()}
    expected |= {("reserve", word): str(size) for word, (_, size) in SIZES.items()}
    for number, (key, word) in enumerate(expected):
        claims_api.add_claim(str(number), {key: word})
    with claims_api.binder():
        wait_until(lambda: len(claims_api.volumes) + len(claims_api.warnings) == len(expected))
    for number, ((key, word), answer) in enumerate(expected.items()):
        volume = claims_api.volumes.get(str(number))
        assert (volume["spec"]["csi"]["volumeAttributes"][key] if volume else REFUSED) == answer, word
