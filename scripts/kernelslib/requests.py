"""Counts the requests of each engine's put and load, for an ordinary user on a mount with the README's options."""

import json

from .guest import Guest, expect
from .programs import COUNTER

# The most READs for a buffered load of 2.5 MiB.
MOST_READS = 4


def run(guest: Guest) -> str:
    """Reports the requests with this kernel's default, and also without passthrough where it has that."""
    guest.run("""mkdir /mnt/counted; echo 'default = { owner = "65534", mode = "0700" }' > /srv/counted.toml""")
    lines = []
    for mode in ("auto", "off"):
        options = f"--preset engines --no-max-wait --tenants /srv/counted.toml --passthrough {mode}"
        guest.run(f"fencefs mount /srv/counted-{mode} /mnt/counted {options}")
        has_passthrough = json.loads(guest.run("cat /mnt/counted/.fencefs/status"))["passthrough"]
        counts = json.loads(guest.run(f"python3 -B {COUNTER} /mnt/counted"))
        guest.run("fencefs umount /mnt/counted")
        for work, requests in counts.items():
            which = ", ".join(f"{name} {count:g}" for name, count in requests.items())
            lines.append(f"{'with' if has_passthrough else 'without'} passthrough, {work}: {sum(requests.values()):g} ({which})")
        expect(f"few READs in {lines}", counts["sglang load"].get("read", 0) <= MOST_READS, True)
        if not has_passthrough:
            break
    return "".join(f"\n    {line}" for line in lines)
