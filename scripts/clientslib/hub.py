"""The cache of huggingface_hub: filled by the library itself, from a hub on loopback that has one model."""

import hashlib
import http.server
import json
import os
import subprocess
import threading
from typing import ClassVar

from clientslib.mount import Place

COMMIT = "0123456789abcdef0123456789abcdef01234567"
MODEL = "org/tiny"
FILES = {"config.json": b'{"model_type": "tiny"}', "tokenizer/vocab.txt": b"a\nb\n" * 1000,
         **{f"model-{n}.safetensors": hashlib.shake_128(str(n).encode()).digest(2 << 20) for n in range(4)}}


class Hub(http.server.BaseHTTPRequestHandler):
    """As much of the hub's protocol as a download asks for."""

    protocol_version = "HTTP/1.1"
    downloads: ClassVar[list[str]] = []

    def log_message(self, *_: object) -> None:
        pass

    def answer(self, body: bytes, **headers: object) -> None:
        self.send_response(200)
        for name, value in {"Content-Length": len(body), "X-Repo-Commit": COMMIT, **headers}.items():
            self.send_header(name.replace("_", "-"), str(value))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        name = path.partition(f"/{MODEL}/resolve/")[2].partition("/")[2]
        if name in FILES:
            if self.command == "GET":
                self.downloads.append(name)
            self.answer(FILES[name], ETag=f'"{hashlib.sha256(FILES[name]).hexdigest()}"')
        elif path.startswith(f"/api/models/{MODEL}/tree/"):
            self.answer(json.dumps([{"type": "file", "path": name, "size": len(body), "oid": hashlib.sha1(body).hexdigest()}
                                    for name, body in FILES.items()]).encode(), Content_Type="application/json")
        elif path.startswith(f"/api/models/{MODEL}"):
            siblings = [{"rfilename": name} for name in FILES]
            self.answer(json.dumps({"_id": "0", "id": MODEL, "modelId": MODEL, "sha": COMMIT, "private": False, "downloads": 0, "likes": 0,
                                    "tags": [], "siblings": siblings}).encode(), Content_Type="application/json")
        else:
            self.send_error(404)

    do_HEAD = do_GET


class HubChecks:
    SNAPSHOT = """
import sys, os
from huggingface_hub import snapshot_download, scan_cache_dir
place = snapshot_download(sys.argv[1], cache_dir=sys.argv[2], local_files_only=len(sys.argv) > 3)
if len(sys.argv) > 3:
    found = scan_cache_dir(sys.argv[2])
    assert not found.warnings and found.size_on_disk > 8 << 20, found
print(place)
"""

    def __init__(self, python: str, mount: Place) -> None:
        self.python, self.mount, self.cache = python, mount, mount.path("hub")
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.server.shutdown()
        self.server.server_close()

    def begin(self, *more: str) -> subprocess.Popen[str]:
        environment = dict(os.environ, HF_ENDPOINT=f"http://127.0.0.1:{self.server.server_port}", HF_HUB_DISABLE_TELEMETRY="1",
                           HF_HUB_DISABLE_XET="1", HF_HUB_DISABLE_PROGRESS_BARS="1", HF_HOME=os.path.join(self.mount.local, "home"))
        return subprocess.Popen([self.python, "-c", self.SNAPSHOT, MODEL, self.cache, *more], env=environment, cwd="/", text=True,
                                stdout=subprocess.PIPE, stderr=subprocess.PIPE)

    @staticmethod
    def finish(process: subprocess.Popen[str]) -> str:
        """The snapshot's directory, every file of it compared."""
        said, errors = process.communicate(timeout=300)
        assert process.returncode == 0, errors.strip()[-300:]
        place = said.strip().splitlines()[-1]
        for name, body in FILES.items():
            path = os.path.join(place, name)
            assert os.path.islink(path), f"{name} is no link to a blob"
            with open(path, "rb") as file:
                assert file.read() == body, f"{name}: other bytes"
        return place

    def download(self) -> str:
        """three processes download one model at once"""
        Hub.downloads.clear()
        processes = [self.begin() for _ in range(3)]
        for process in processes:
            self.finish(process)
        assert sorted(Hub.downloads) == sorted(FILES), f"locks did not exclude: {len(Hub.downloads)} downloads of {len(FILES)} files"
        return f"{len(FILES)} files, each downloaded once; links to blobs"

    def offline(self) -> str:
        """a restart, then the cache alone"""
        self.mount.restart()
        Hub.downloads.clear()
        self.finish(self.begin("offline"))
        assert not Hub.downloads
        return ""

    def second_start(self) -> None:
        """all blobs are downloaded again after an eviction, and after a removal"""
        for loss in self.mount.losses("default"):
            Hub.downloads.clear()
            self.finish(self.begin())
            assert sorted(Hub.downloads) == sorted(FILES), f"{len(Hub.downloads)} downloads after the {loss}"

    ALL = (download, offline, second_start)
