"""The images of the test cluster. The project's own are made by scripts/image."""

import json
import os
import subprocess
import tempfile
from pathlib import Path

from cluster import HERE, PROVISIONER, REGISTRY, STATE, cluster
from host import TOP, run
from pods import Podman, pod_spec

RELEASE = Path(os.environ["FENCEFS_TEST_RELEASE"])
OLD_TAG = "mirrored"
# Each image's program, and its option of scripts/image.
BUILDS = {"fencefs": ["fencefs"], "fencefs-csi": ["fencefs-csi", "--csi"], "fencefs-adapters": ["fencefs-csi", "--adapters"]}


def load_own(*names):
    """Today's images of these names, in the registry."""
    version = pod_spec("daemonset.yaml")["containers"][0]["image"].partition(":")[2]
    # Not below target/: podman limits the length of these paths.
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        podman = Podman(Path(home))
        for image in names:
            program, *option = BUILDS[image]
            podman.build(program, *option, f"{REGISTRY}/{image}:{version}")
            podman("save", f"--output={home}/{image}.tar", f"{REGISTRY}/{image}:{version}")
            cluster("load", f"{home}/{image}.tar")


def load_sidecars():
    _, registrar, provisioner = (container["image"] for container in pod_spec("csi-driver.yaml")["containers"])
    for registry in ("", f"{REGISTRY}/"):
        cluster("idle-image", registry + registrar)
        cluster(*(["image", registry + provisioner, PROVISIONER] if PROVISIONER else ["idle-image", registry + provisioner]))


def load_release():
    """The images of 0.8.0, under the names that its manifests have."""
    for program in ("fencefs", "fencefs-csi"):
        cluster("image", f"{program}:0.8.0", RELEASE / program)


def load_programs(tag):
    """The images of 0.8.0, under a tag that does not tell their version."""
    for program in ("fencefs", "fencefs-csi"):
        cluster("image", f"{REGISTRY}/{program}:{tag}", RELEASE / program)


def load_vllm():
    """A stand-in for vLLM's image, which has the environment of scripts/engines and nothing of the package fencefs."""
    environment, model = (Path(os.environ[f"FENCEFS_TEST_{name}"]).resolve() for name in ("ENVIRONMENT", "MODEL"))
    python = environment / "bin/python"
    prefix = run(python, "-c", "import sys; print(sys.base_prefix)")
    directories = dict.fromkeys(["/usr", prefix, environment, model, TOP / "scripts", HERE])
    root = Path(tempfile.mkdtemp(dir=STATE)) / "vllm"
    for writable in ("tmp", "home"):
        (root / writable).mkdir(parents=True)
        (root / writable).chmod(0o1777)
    for link in ("bin", "lib", "lib64"):
        (root / link).symlink_to(f"usr/{link}")
    (root / "etc").mkdir()
    (root / "etc/passwd").write_text("vllm:x:2000:0::/home:/bin/sh\n")
    variables = [f"PATH={python.parent}:/usr/bin", f"MODEL={model}", "MACHINE_DIRECTORIES=" + ":".join(map(str, directories))]
    # The pod's own PYTHONPATH must be the only way to the adapters.
    start = f"import runpy, sys; sys.path.append('{TOP}/scripts'); runpy.run_path('{HERE}/vllm_on_cpu.py', run_name='__main__')"
    assert subprocess.run([python, "-I", "-B", "-c", "import fencefs"], capture_output=True, check=False).returncode != 0
    config = json.dumps({"Env": variables, "Entrypoint": [str(python), "-c", start]})
    cluster("import", pod_spec("vllm.yaml")["containers"][0]["image"], root, config[1:-1])
