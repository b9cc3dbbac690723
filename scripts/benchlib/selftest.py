"""What of the bench needs neither root nor a mount, on figures that are made up."""

import copy
import os
import tempfile
from typing import Any

from benchlib import counts, engine_page, engine_rows, figures, manual, neighbours, operations, peers, plot, targets, throughput, trace, values
from benchlib.clients import seconds_together
from benchlib.devices import ROOT
from benchlib.page import page


def made_up(fence):
    figures = {"native": [100, 90], "fencefs": [fence, fence], "passthrough_hp": [400, 390]}
    return {"about": "- machine: made up", "rounds": 7, "seed": 1, "listed": 10,
            "peers": {"passthrough_hp": "passthrough_hp of libfuse 0", "mergerfs": None},
            "rows": {row: copy.deepcopy(figures) for row in operations.rows()}}


def expect(is_so, what):
    if not is_so:
        raise SystemExit(f"bench: self-test: {what}")


def test_targets():
    at = lambda fence, row: targets.verdict(made_up(fence)["rows"], row)[1]  # noqa: E731
    expect(at(125, "get 4 KiB") == "met; met; not compared", "native + 25 us is met at native + 25 us")
    expect(at(126, "get 4 KiB") == "NOT MET; met; not compared", "and is not above it, though ahead of the peer")
    expect(at(241, "get 64 KiB") == "NOT MET; NOT MET; not compared", "0.6 of the peer is not met above it")
    expect(at(150, "mmap read 1 MiB") == "met" and at(151, "mmap read 1 MiB") == "NOT MET", "1.5 x native")
    expect(at(100, "put 4 KiB") == "", "a row without a target has no verdict")
    expect(set(targets.targets()) <= set(operations.rows()), "every target is a row's")
    rows = made_up(100)["rows"]
    one, eight = (operations.clients_row("get", count) for count in (1, 8))
    expect(targets.verdict(rows, eight)[1] == "met", "as fast as one client")
    rows[one]["fencefs"] = [99, 99]
    expect(targets.verdict(rows, eight)[1] == "NOT MET", "slower than one client")
    del rows["get 4 KiB"]["passthrough_hp"]
    expect(targets.verdict(rows, "get 4 KiB")[1] == "met; not compared; not compared", "a peer that is not there is not beaten")


def test_check():
    before = {"ext4": made_up(200)}
    lines, compared = targets.worse(before, {"ext4": made_up(249)})
    expect(not lines and compared == len(operations.rows()), "24 % is let pass")
    expect(len(targets.worse(before, {"ext4": made_up(251)})[0]) == compared, "25 % is not")
    expect(targets.worse(before, {"xfs": made_up(251)}) == ([], 0), "nothing is compared with another filesystem")


def test_page():
    section = values.section({"ext4": made_up(50)})
    whole = page({"values": section, "removal": "old\n"}, "")
    kept = page({"removal": "new\n"}, whole)
    expect(kept == whole.replace("old", "new"), "a part that is not measured keeps its section")
    expect("not there: mergerfs" in section and section.isascii(), "the page names a peer that is not there")
    with tempfile.TemporaryDirectory() as scratch:
        path = os.path.join(scratch, "figures.json")
        figures.write_json(path, "cold", {})
        figures.write_json(path, "values", {"ext4": made_up(50)})
        expect(figures.read_json(path) == {"cold": {}, "values": {"ext4": made_up(50)}}, "each part's figures are kept")


def made_up_engines(fence: float) -> dict[str, Any]:
    figures = {"native": 100, "fencefs": fence, engine_rows.COPYING: 300, engine_rows.MERGERFS: 200}
    rows = {str(row): {name: [figures.get(name, 150)] * 2 for name in row.columns} for row in engine_rows.ROWS}
    counted = {"fencefs": {"requests": {"LOOKUP": 3, "CREATE": 5}, "system calls": {"read": 8}}}
    return {"about": "- kernel: Linux 6.1.0", "rounds": 7, "seed": 1, "round_mib": 8, "options": [], "load": 0, "mergerfs": "", "real disk": "",
            "rows": rows, "processor": rows, "event loop": rows, "counts": {str(row): counted for row in engine_rows.ROWS if row.is_counted}}


def test_engines() -> None:
    def verdicts(measured: dict[str, Any], beginning: str) -> list[str]:
        lines = (engine_page.verdict(measured, target) for target in engine_rows.TARGETS)
        return [line[-1] for line in lines if line[0].startswith(beginning)]

    expect(verdicts(made_up_engines(199), "SGLang put 2 MiB, 8 threads, with") == ["met"] * 2, "within 2 x ext4, and ahead of mergerfs")
    expect(verdicts(made_up_engines(201), "SGLang put 2 MiB, 8 threads, with") == ["NOT MET"] * 2, "neither")
    expect(verdicts(made_up_engines(100), "library put 128") == ["met", "NOT MET"], "8 requests are too many for the library")
    expect([verdicts(made_up_engines(n), "vLLM cold get")[1] for n in (149, 151)] == ["NOT MET", "met"], "twice passthrough's processor time")
    before, now = ({"ext4": made_up_engines(n)} for n in (100, 126))
    expect(len(targets.worse(before, now)[0]) == len(engine_rows.ROWS), "--check sees each row")
    partial = made_up_engines(140)
    del partial["rows"]["vLLM put 2 MiB, 8 threads"], partial["rows"]["vLLM put 128 KiB, 8 threads, with room"]
    section = engine_page.section(partial)
    expect(section.count("not measured") == 1 and not manual.is_complete(partial), "an interrupted run has a page, and leaves the manual")
    expect("| vLLM put 8 MiB, 8 threads | 100 | 1.40 | 3.00 |" in section, "a cell is a multiple of ext4's time")
    with tempfile.TemporaryDirectory() as scratch:
        plot.draw({str(row): made_up_engines(140)["rows"][str(row)] for row in engine_rows.MANUAL}, os.path.join(scratch, "plot.svg"))
        with open(os.path.join(scratch, "plot.svg"), encoding="ascii") as drawn:
            expect(drawn.read().count("<rect") == 1 + 2 + 2 * len(engine_rows.MANUAL), "a bar for each figure")


def test_manual() -> None:
    def read(name: str) -> str:
        with open(os.path.join(ROOT, name), encoding="utf-8") as text:
            return text.read()

    measured = made_up_engines(200)
    measured["rows"]["vLLM put 2 MiB, 8 threads"]["fencefs"] = [140, 140]
    blocks = manual.engine_blocks(measured) | manual.large_block(read("scripts/benchlib/results.md"))
    expect("| Put into memory | 2.0 | 1.4 to 2.0 | 2.0 |" in blocks["headline"], "the headline is the range over the engines")
    expect("ms) | **1.40** / 3.00 (0.10 ms) | **2.00**" in blocks["summary"], "the summary has each figure under its size")
    pages = "".join(manual.filled(read(name), blocks) for name in manual.PAGES)
    expect(all(block in pages for block in blocks.values()), "the manual has a place for each block")
    expect(manual.filled(pages, blocks) == pages, "a second run replaces the first one's blocks")


def test_neighbours() -> None:
    fast = neighbours.Latencies.of([0.0005] * 200, [0.002] * 199 + [0.2])
    slow = neighbours.Latencies.of([0.0005] * 200, [0.02] * 199 + [0.3])
    expect(fast == (0.5, 0.5, 2, 200, 200) and not neighbours.missed_targets(fast, None), "one slow call of 200 is only the longest")
    expect(len(neighbours.missed_targets(slow, fast)) == 2, "the 99th percentile and the longest call have targets")
    expect(not neighbours.missed_targets(slow, slow), "which follow the plain directories where those are slow")


def test_cold():
    rows = {str(row): {"native": [70, 70], "fencefs": [100, 100], "passthrough_hp": [101, 101]} for row in targets.COLD + targets.PUTS}
    expect(set(targets.throughput_targets()) <= set(rows), "every target of cold and puts is a row's")
    one, eight = "cold get, 1 client", "cold get, 8 clients"
    expect([targets.verdict(rows, row)[1] for row in (one, eight)] == ["NOT MET", "met"], "0.7 of native is 0.7, not 0.9")
    rows[eight]["fencefs"] = [101, 101]
    expect(targets.verdict(rows, eight)[1] == "NOT MET", "nor is less, or being as fast as the peer")
    measured = {"about": "- machine: made up", "rounds": 7, "seed": 1, "rows": rows, "peers": dict.fromkeys(peers.NAMES),
                "processor": {"cold get, 1 client": {"fencefs": [12.3, 12]}}}
    section = throughput.section(measured, "", "")
    expect("| cold get, 1 client | 14,286 | 10,000 |" in section, "a figure is operations a second")
    expect("| cold get, 1 client | 12 |" in section, "and the daemon's time stands by itself")


def test_puts():
    row = "new key of 64 KiB, 1 client"

    def at(fence, full):
        return {row: {"native": [10, 10], "fencefs": [fence] * 2, targets.FULL: [full] * 2, "passthrough_hp": [200] * 2, "mergerfs": [100] * 2}}

    expect(targets.verdict(at(80, 96), row)[1] == "met", "0.8 of the faster peer, and 1.2 times that when full")
    expect(targets.verdict(at(81, 96), row)[1] == "NOT MET; met", "the faster peer counts")
    expect(targets.verdict(at(80, 97), row)[1] == "met; NOT MET", "the full store counts")
    expect(len(targets.worse({"ext4": {"rows": at(80, 80)}}, {"ext4": {"rows": at(80, 101)}})[0]) == 1, "and --check sees it")


def test_counts():
    events = trace.parse("""\
  python3-20  (  20) [000] .....  1.000000: fuse_request_send: connection 1 req 2 opcode 14 (FUSE_OPEN) len 48
  python3-21  (  21) [000] .....  1.000001: sys_openat(dfd: 3)
  python3-21  (  21) [000] .....  1.000010: contention_begin: 00ab (flags=WRITE)
  fuser-0-11  (  10) [001] .....  1.000020: sys_read(fd: 4)
  fuser-0-11  (  10) [001] .....  1.000050: sys_read -> 0x30
  python3-21  (  21) [000] .....  1.000060: contention_end: 00ab (ret=0)
  python3-21  (  21) [000] .....  1.000070: sys_openat -> 0x4
  python3-20  (  20) [000] .....  1.000100: fuse_request_send: connection 1 req 4 opcode 14 (FUSE_OPEN) len 48
""", 10)
    expect(counts.count(events, 2) == {"requests": {"OPEN": 1}, "system calls": {"read": 0.5}}, "only the daemon's calls count")
    expect(counts.waits(events, 2) == ["50", "0.5", "30.0", "0.0", "70.0"], "waits are shares of the elapsed time")
    few, many = ({"ext4": {"counts": {"get": counts.count(events, n)}}} for n in (2, 1))
    expect(len(counts.worse(few, many)[0]) == 2 and counts.worse(many, few) == ([], 2), "--check sees a count that grew")


def test_clients():
    with tempfile.TemporaryDirectory() as scratch:
        took = seconds_together(3, 10, lambda key: os.mkdir(os.path.join(scratch, str(key))))
        expect(took > 0 and len(os.listdir(scratch)) == 10, "each key is some client's, and nobody else's")
    try:
        seconds_together(2, 2, lambda key: 1 // key)
    except OSError:
        return
    expect(False, "a client that fails is told")


def run_all():
    test_targets()
    test_check()
    test_page()
    test_engines()
    test_manual()
    test_neighbours()
    test_cold()
    test_puts()
    test_counts()
    test_clients()
    print("bench: self-test passed")
