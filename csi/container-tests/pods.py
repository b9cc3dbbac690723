"""Pods played by podman. Arguments, users, namespaces and volumes come from the manifests in packaging/kubernetes."""

import os
import re
import select
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]
from host import NODE_NAME, TIMEOUT, TOOLS, TOP, Node, run

MANIFESTS = TOP / "packaging/kubernetes"
PROPAGATION = {None: "rprivate", "HostToContainer": "rslave", "Bidirectional": "rshared"}
RUN = ["run", "--pull=never", "--network=none", "--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024"]


def objects(name: str) -> list[Any]:
    return list(yaml.safe_load_all((MANIFESTS / name).read_text()))


def manifest(name: str) -> dict[str, Any]:
    """The objects of a file, by kind."""
    return {found["kind"]: found for found in objects(name)}


def pod_spec(name: str) -> Any:
    *_, workload = manifest(name).values()
    return workload["spec"].get("template", workload)["spec"]


def options_of(pod: Any, node: Node) -> list[str]:
    """podman's options for the pod's first container."""
    container, security = pod["containers"][0], pod.get("securityContext", {})
    options = ["--privileged" if container.get("securityContext", {}).get("privileged") else "--cap-drop=all"]
    if pod.get("hostPID"):
        options.append("--pid=host")
    if "runAsUser" in security:
        options.append(f"--user={security['runAsUser']}:{security['runAsGroup']}")
    sources = {}
    for volume in pod["volumes"]:
        if path := volume.get("hostPath", {}).get("path"):
            sources[volume["name"]] = path if path == "/dev/fuse" else node.root / path.lstrip("/")
    absent = {volume["name"] for volume in pod["volumes"] if volume.get("secret", {}).get("optional")}
    for mount in (mount for mount in container["volumeMounts"] if mount["name"] not in absent):
        source, propagation = sources[mount["name"]], PROPAGATION[mount.get("mountPropagation")]
        options.append(f"--volume={source}:{mount['mountPath']}:{propagation}")
    return options


class Shell:
    """One shell in a container, so that descriptors stay open between commands."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process

    def __call__(self, command: str) -> str:
        """Returns stdout and stderr together."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(f"{{ {command}\n}} 2>&1; echo END\n".encode())
        output = b""
        while not output.endswith(b"END\n"):
            assert select.select([self.process.stdout], [], [], TIMEOUT)[0], f"{command} hangs"
            part = self.process.stdout.read(4096)
            assert part, f"the container ended: {output!r}"
            output += part
        return output.decode().removesuffix("END\n").strip()

    def exit(self) -> None:
        self.process.communicate(b"exit\n", TIMEOUT)


class Podman:
    """Has storage of its own, so it neither sees nor changes the user's images and containers."""

    def __init__(self, home: Path) -> None:
        (home / "storage.conf").write_text(f'[storage]\ndriver="vfs"\ngraphroot="{home}/root"\nrunroot="{home}/run"\n')
        (home / "containers.conf").write_text(
            '[containers]\nlog_driver="k8s-file"\n'
            f'[engine]\nruntime="runc"\nevents_logger="file"\nlock_type="file"\ntmp_dir="{home}/tmp"\n'
        )
        self.env = os.environ | {
            "CONTAINERS_STORAGE_CONF": f"{home}/storage.conf",
            "CONTAINERS_CONF": f"{home}/containers.conf",
        }
        self.rootfs = home / "busybox"
        busybox = shutil.which("busybox") or "/bin/busybox"
        libraries = subprocess.run(["ldd", busybox], capture_output=True, text=True, check=False).stdout
        (self.rootfs / "bin").mkdir(parents=True)
        run("cp", "--parents", "--dereference", busybox, *re.findall(r"/\S+", libraries), self.rootfs)
        run("chroot", self.rootfs, busybox, "--install", "-s", "/bin")
        self(*RUN, "--rm", "--privileged", "--pid=host", "--rootfs", self.rootfs, "/bin/true")

    def __call__(self, *arguments: object) -> str:
        return run("podman", *arguments, env=self.env)

    def build(self, program: str, *arguments: str) -> None:
        run(TOP / "scripts/image", *arguments, env=self.env | {"FENCEFS_PROGRAM": str(TOOLS / program)})

    def start(self, pod: Any, node: Node) -> str:
        """Runs the pod's first container from its image, and returns the container's ID."""
        container = pod["containers"][0]
        arguments = [word.replace("$(NODE_NAME)", NODE_NAME) for word in container["args"]]
        log = f"--log-opt=path={node.root}/{time.monotonic_ns()}.log"
        return self(*RUN, "--detach", log, *options_of(pod, node), container["image"], *arguments)

    def shell(self, pod: Any, node: Node) -> Shell:
        """Runs a shell in place of the pod's first container."""
        command = [
            "podman",
            *RUN,
            "--interactive",
            *options_of(pod, node),
            "--rootfs",
            str(self.rootfs),
            "/bin/sh",
        ]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, env=self.env)
        node.processes.append(process)
        shell = Shell(process)
        assert shell("grep CapEff /proc/self/status").endswith("0" * 16)
        return shell
