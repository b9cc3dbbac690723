"""A pod that uses every kind of volume mount without a pause."""

from cluster import eventually, inline, kubectl, mount, of_claim, pod, sh

PROPAGATED = {"mountPropagation": "HostToContainer"}
# Puts and gets through a plain mount, a subPath, an inline volume and a working directory. Prints only what fails.
WRITER = """exec 2>&1; mkdir /cache/work; cd /cache/work; n=0
while :; do
    n=$((n + 1))
    for dir in /cache /sub /scratch .; do
        echo $n >$dir/tmp && mv $dir/tmp $dir/key && read seen <$dir/key && [ $seen = $n ] || echo "round $n failed in $dir"
    done
    read seen </read-only/key || echo "round $n failed in /read-only"
    sleep 0.01
done"""


def writer(name="writer", claim_name="cache", node="node1"):
    mounts = [
        mount("cache"),
        mount("cache", "/sub", subPath="part"),
        mount("cache", "/read-only", readOnly=True, **PROPAGATED),
        mount("scratch"),
    ]
    return pod(name, WRITER, [of_claim("cache", claim_name), inline("scratch")], mounts, node)


def assert_advances(*names):
    """The writers go on, and none of their calls has failed."""
    for name in names:
        before = int(eventually(lambda name=name: sh(name, "cat /cache/key")))
        eventually(lambda name=name, before=before: int(sh(name, "cat /cache/key")) > before + 10)
        assert kubectl("logs", name) == ""


def assert_keeps_volumes(*names):
    """All mounts of the writers work. Calls may have missed while a store was being opened, but none met a dead mount."""

    def has_ten_good_rounds(name):
        failures, before = kubectl("logs", name), int(sh(name, "cat /cache/key"))
        assert "not connected" not in failures and "Input/output" not in failures, failures[:2000]
        eventually(lambda: int(sh(name, "cat /cache/key")) > before + 10)
        return kubectl("logs", name) == failures

    for name in names:
        eventually(lambda name=name: has_ten_good_rounds(name))
