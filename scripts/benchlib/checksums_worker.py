"""One build of the library on one directory, driven by lines of JSON. Two builds cannot share a process.

    python -m benchlib.checksums_worker DIRECTORY OPTIONS_JSON VALUE_BYTES VALUES

{"call": "put", "get" or "delete", "keys": [...]} answers the seconds of the call, and the processor seconds of this process.
"""

import importlib
import json
import sys
import time

from benchlib.user import as_user
from benchlib.whole_requests import new_buffers


def main(directory: str, options: str, value_bytes: str, values: str) -> None:
    library = importlib.import_module("fencefs")
    buffers = new_buffers(int(value_bytes), int(values))
    with as_user(), library.Cache(directory, **json.loads(options)) as cache:
        for request in map(json.loads, sys.stdin):
            arguments = [request["keys"]] if request["call"] == "delete" else [request["keys"], buffers]
            begun, used = time.perf_counter(), time.process_time()
            results = getattr(cache, request["call"])(*arguments)
            took = time.perf_counter() - begun, time.process_time() - used
            if not all(results):
                raise OSError(f"the library's {request['call']} failed in {directory}: {results.error}")
            print(json.dumps(took), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
