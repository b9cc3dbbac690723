"""Runs in a guest's container in place of `vllm serve`. It has no model, and stores a prompt's blocks with the calls of vLLM's `fs` tier.

Every character is a token. A completion's `cached_tokens` are those of the leading blocks that it read back with the right bytes.
"""

import argparse
import errno
import http.server
import json
import os
import signal
import socketserver
import sys
import zlib
from pathlib import Path

from . import writer

BLOCK_TOKENS = 128


def cached_tokens(prompt: str) -> int:
    """Loads the prompt's blocks up to the first miss, and stores the rest."""
    blocks = [zlib.crc32(prompt[:end].encode()) for end in range(BLOCK_TOKENS, len(prompt), BLOCK_TOKENS)]
    loaded = 0
    for block in blocks:
        if not os.path.exists(writer.path_and_value("vllm", block)[0]) or writer.get("vllm", block) != "ok":
            break
        loaded += 1
    for block in blocks[loaded:]:
        try:
            writer.put("vllm", block)
        except OSError as error:
            # vLLM answers although its tier has no room.
            if error.errno != errno.ENOSPC:
                raise
    return loaded * BLOCK_TOKENS


class Completions(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if (self.path, self.headers["Content-Type"]) != ("/v1/completions", "application/json"):
            return self.send_error(400)
        prompt = json.loads(body)["prompt"]
        try:
            usage = {"prompt_tokens": len(prompt), "prompt_tokens_details": {"cached_tokens": cached_tokens(prompt)}}
        except OSError as error:
            # A status that curl does not retry.
            return self.send_error(424, str(error))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"usage": usage}).encode())


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("model")
    parser.add_argument("--enable-prompt-tokens-details", action="store_true", required=True)
    parser.add_argument("--kv-transfer-config", type=json.loads, required=True)
    (tier,) = parser.parse_args().kv_transfer_config["kv_connector_extra_config"]["secondary_tiers"]
    adapter = Path(os.environ["PYTHONPATH"], *tier["module_path"].split(".")).with_suffix(".py")
    if f"class {tier['type']}(" not in adapter.read_text():
        sys.exit(f"{adapter} has no {tier['type']}")
    # vLLM does not start unless it can make its directory, and write its settings there.
    directory = os.path.join(tier["path"], "model")
    os.makedirs(directory, exist_ok=True)
    os.chdir(directory)
    with open("config.json", "w", encoding="ascii") as settings:
        json.dump(tier, settings)
    # A container's first process ignores signals that it does not handle.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    socketserver.TCPServer.allow_reuse_address = True
    socketserver.TCPServer(("127.0.0.1", 8000), Completions).serve_forever()


if __name__ == "__main__":
    main()
