"""A small stand-in for the Kubernetes API, with claims that wait for the binder."""

import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from host import TOOLS, kill

KINDS = {"storageclasses": "StorageClass", "persistentvolumes": "PersistentVolume", "persistentvolumeclaims": "PersistentVolumeClaim"}


class ClaimsApi(ThreadingHTTPServer):
    """Its objects never change. What the binder creates goes into `volumes` and `warnings`, by the claim's name."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.kubeconfig = directory / "kubeconfig"
        self.objects: dict[str, list[Any]] = {plural: [] for plural in KINDS}
        self.volumes: dict[str, Any] = {}
        self.warnings: dict[str, Any] = {}
        # The kind of each request for classes, and the HTTP statuses and bodies with which their first watches end.
        self.class_requests: list[str] = []
        self.class_faults: list[tuple[int, Any]] = []
        self.closing = threading.Event()

    def add_claim(self, name: str, parameters: dict[str, str], **class_fields: object) -> None:
        """Adds a claim with a shared class of its own."""
        class_fields |= {"metadata": {"name": name}, "provisioner": "csi.fencefs", "parameters": {"shared": "true"} | parameters}
        self.objects["storageclasses"].append(class_fields)
        waiting = {"volume.kubernetes.io/storage-provisioner": "csi.fencefs"}
        metadata = {"name": name, "namespace": "default", "uid": name, "annotations": waiting}
        spec = {"storageClassName": name, "resources": {"requests": {"storage": "1Gi"}}}
        self.objects["persistentvolumeclaims"].append({"metadata": metadata, "spec": spec})

    @contextmanager
    def binder(self) -> Iterator[None]:
        clusters = [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{self.server_port}"}}]
        contexts = [{"name": "test", "context": {"cluster": "test"}}]
        self.kubeconfig.write_text(json.dumps({"current-context": "test", "contexts": contexts, "clusters": clusters}))
        process = subprocess.Popen([TOOLS / "fencefs-csi", "bind-claims", "--kubeconfig", self.kubeconfig], env={})
        threading.Thread(target=self.serve_forever, args=[0.01]).start()
        try:
            yield
        finally:
            kill(process)
            self.closing.set()
            self.shutdown()


class Handler(BaseHTTPRequestHandler):
    server: ClaimsApi

    def do_GET(self) -> None:
        plural = self.path.partition("?")[0].rpartition("/")[2]
        is_watch = "watch=true" in self.path
        if plural == "storageclasses":
            self.server.class_requests.append("watch" if is_watch else "list")
        if not is_watch:
            page = {"apiVersion": "v1", "kind": f"{KINDS[plural]}List", "metadata": {"resourceVersion": "1"}}
            self.answer(200, page | {"items": self.server.objects[plural]})
        elif plural == "storageclasses" and self.server.class_faults:
            self.answer(*self.server.class_faults.pop(0))
        else:
            self.send_response(200)
            self.end_headers()
            self.server.closing.wait()

    def do_POST(self) -> None:
        created = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.answer(201, created)
        if created["kind"] == "Event":
            self.server.warnings[created["involvedObject"]["name"]] = created
        else:
            self.server.volumes[created["spec"]["claimRef"]["name"]] = created

    def answer(self, status: int, body: object) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode() + b"\n")

    def log_message(self, *_: object) -> None:
        pass
