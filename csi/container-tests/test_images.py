"""The images, run as the manifests say: one container mounts, and others use the mount without privileges."""

import os
import signal
import zipfile
from pathlib import Path

import pytest
from host import run, wait_until
from kubelet import Kubelet, retry
from pods import RUN, pod_spec

TENANT = "/fencefs/mnt/team-a"
# Returns once `cat` has written part of the value, because a pipe holds less than this. Closing descriptor 5 ends it.
BEGIN_WRITE = (
    "rm -f /dev/shm/p; mkfifo /dev/shm/p; cat /dev/shm/p >{} & exec 5>/dev/shm/p; head -c 2000000 /dev/zero >&5"
)


def start_mount(podman, node, **changes):
    pod = pod_spec("daemonset.yaml") | changes
    # The machine's disk may have less free space than the manifest keeps.
    pod["containers"][0]["args"] += ["--no-keep-awake", "--min-free=1%", "--min-free-inodes=1%"]
    # On a busy machine, the tests' reads would miss after a restart.
    pod["containers"][0]["args"].append("--options=x-fencefs.no-max-wait")
    container = podman.start(pod, node)
    wait_until(node.status)
    return container


def start_client(podman, node):
    (node.mount / "team-a").mkdir(0o700, exist_ok=True)
    os.chown(node.mount / "team-a", 10001, 10001)
    return podman.shell(pod_spec("tenant.yaml"), node)


def daemon_of(podman, container):
    """The process ID of the container's daemon, or None between two daemons."""
    supervisor = podman("inspect", "--format={{.State.Pid}}", container)
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if f"\nPPid:\t{supervisor}\n" in (process / "status").read_text():
                words = (process / "cmdline").read_text()
                if "--handed" in words:
                    return int(process.name)
        except OSError:
            continue
    return None


@pytest.mark.parametrize("host_pid", [True, False])
def test_other_containers_read_only_whole_values(podman, node, host_pid):
    container = start_mount(podman, node, hostPID=host_pid)
    probe = pod_spec("daemonset.yaml")["containers"][0]["livenessProbe"]["exec"]["command"]
    podman("exec", container, *probe)
    assert node.status()["tells_clients_apart"] == host_pid
    writer, reader = start_client(podman, node), start_client(podman, node)
    (node.mount / "team-b").mkdir(0o700)
    assert "Permission denied" in reader(f"ls {TENANT}/../team-b")
    assert "Permission denied" in reader("ls /fencefs/store/data")
    assert writer(f"echo old >{TENANT}/key; " + BEGIN_WRITE.format(f"{TENANT}/key")) == ""
    assert reader(f"cat {TENANT}/key | wc -c") == "4"
    assert writer("exec 5>&-; wait") == ""
    wait_until(lambda: reader(f"cat {TENANT}/key | wc -c") == "2000000")
    if host_pid:
        writer(BEGIN_WRITE.format(f"{TENANT}/torn") + "; kill -9 $!; wait")
        wait_until(lambda: "No such file" in reader(f"cat {TENANT}/torn | wc -c"))


def test_clients_outlive_a_daemon_and_an_upgrade_in_place(podman, node):
    container = start_mount(podman, node)
    if not node.status()["passthrough"]:
        pytest.skip("open files outlive a daemon only with passthrough")
    client = start_client(podman, node)
    assert client(f"cd {TENANT}; echo value >key; exec 3<key 4<key") == ""

    def replace_daemon(action):
        old = daemon_of(podman, container)
        action(old)
        wait_until(lambda: daemon_of(podman, container) not in (old, None) and node.status())

    replace_daemon(lambda daemon: os.kill(daemon, signal.SIGKILL))
    assert client("read -r line <&3; echo $line; cat key") == "value\nvalue"

    old_program = os.stat(f"/proc/{daemon_of(podman, container)}/exe")
    donor = podman("create", "--network=none", pod_spec("daemonset.yaml")["containers"][0]["image"])
    podman("cp", f"{donor}:/usr/bin/fencefs", f"{container}:/usr/bin/")
    replace_daemon(lambda _: podman("kill", "--signal=USR1", container))
    assert not os.path.samestat(old_program, os.stat(f"/proc/{daemon_of(podman, container)}/exe"))
    assert client("read -r line <&4; echo $line; echo new >key; cat key") == "value\nnew"


def test_a_replaced_container_reaches_running_clients(podman, node):
    container = start_mount(podman, node)
    client = start_client(podman, node)
    for end in ("stop", "kill"):
        assert client(f"echo {end} >{TENANT}/key; exec 3<{TENANT}/key; " + BEGIN_WRITE.format(f"{TENANT}/torn")) == ""
        podman(end, container)
        wait_until(lambda: not node.status())
        container = start_mount(podman, node)
        client("exec 5>&-; wait")
        assert client(f"ls {TENANT}; cat {TENANT}/key") == f"key\n{end}"
        if node.status()["passthrough"]:
            assert client("cat <&3") == end


def test_the_startup_probe_passes_at_an_address_of_either_family(podman, node):
    pid = podman("inspect", "--format={{.State.Pid}}", start_mount(podman, node))
    port = pod_spec("daemonset.yaml")["containers"][0]["ports"][0]["containerPort"]
    of_ipv6 = Path(f"/proc/{pid}/net/if_inet6")
    addresses = ["127.0.0.1", "::1"] if of_ipv6.exists() and of_ipv6.read_text() else ["127.0.0.1"]
    path = pod_spec("daemonset.yaml")["containers"][0]["startupProbe"]["httpGet"]["path"]
    for address in addresses:
        probe = rf"exec 3<>/dev/tcp/{address}/{port}; printf 'GET {path} HTTP/1.0\r\n\r\n' >&3; head -n 1 <&3"
        wait_until(lambda probe=probe: "200 OK" in run("nsenter", f"--target={pid}", "--net", "bash", "-ec", probe))


def test_nothing_is_written_below_the_mount_while_it_is_away(podman, node):
    podman("stop", start_mount(podman, node))
    with pytest.raises(PermissionError):
        (node.mount / "team-a/model").mkdir(parents=True)


def test_the_drivers_container_reaches_the_mount(podman, node):
    podman.start(pod_spec("csi-driver.yaml"), node)
    start_mount(podman, node)
    kubelet = Kubelet(node.socket)
    retry(kubelet.call, "Probe")
    assert [kubelet.create("pvc-1")] == list(node.tenants())


def test_a_new_container_takes_the_mount_over(podman, node):
    old = start_mount(podman, node)
    client = start_client(podman, node)
    assert client(f"cd {TENANT}; echo value >key") == ""
    new = start_mount(podman, node)
    wait_until(lambda: daemon_of(podman, new) and not daemon_of(podman, old) and node.status())
    podman("stop", old)
    assert client("cat key; echo new >key; cat key") == "value\nnew"


def test_the_init_container_gives_any_user_the_package(podman, node):
    wheel, volume = node.root / "fencefs.whl", node.root / "adapters"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("fencefs/vllm.py", "adapter")
    volume.mkdir()
    volume.chmod(0o777)
    podman.env["FENCEFS_WHEEL"] = str(wheel)
    podman.build("fencefs-csi", "--adapters")
    (container,) = pod_spec("vllm.yaml")["initContainers"]
    command = [*RUN, "--rm", "--cap-drop=all", "--read-only", "--user=2000"]
    for _ in range(2):
        podman(*command, f"--volume={volume}:{container['volumeMounts'][0]['mountPath']}", container["image"], *container["args"])
    copy = volume / "fencefs/vllm.py"
    assert copy.read_text() == "adapter" and copy.stat().st_mode & 0o004 and copy.parent.stat().st_mode & 0o001
    with pytest.raises(ChildProcessError, match="must be a writable volume"):
        podman(*command, container["image"], *container["args"])
