"""What of the bench needs neither root nor a mount, on figures that are made up and in temporary directories."""

import contextlib
import itertools
import errno
import math
import os
import random
import tempfile
import threading
from typing import Any

from benchlib import counts, crowds, day, engine_page, engine_rows, figures, gauged_disk, large, large_host_page, losses, manual, neighbours, plot, trace
from benchlib.clients import seconds_together
from benchlib.devices import ROOT
from benchlib.engine_clients import Engine
from benchlib.engine_mounts import Place
from benchlib.page import markdown_table, page, parts_of
from soaklib import verdict
from soaklib.calls import Call
from soaklib.load import Record, Wrong


def expect(is_so, what):
    if not is_so:
        raise SystemExit(f"bench: self-test: {what}")


def test_check() -> None:
    def lost(figure: str, *ratios: float) -> losses.Ratios:
        trials = [{figure: ratio} for ratio in ratios]
        found = losses.repeated_losses(lambda: trials.pop(0))
        expect(not trials, "a loss is measured again")
        return found

    expect(not lost("time", 1.24) and not lost("requests", 1.14), "a figure within its tolerance passes at once")
    expect(not lost("time", 3, 1) and not lost("time", 3, 3, 1), "a loss that does not repeat passes")
    expect(lost("time", 2, 1.26, 2) == {"time": 1.26}, "a repeated loss fails")
    expect(lost("requests", 1.16, 1.16, 1.16) == {"requests": 1.16}, "a count has a smaller tolerance")
    changing = itertools.cycle([{"time": 2.0, "requests": 1.0}, {"time": 1.0, "requests": 2.0}])
    expect(not losses.repeated_losses(lambda: next(changing)), "the loss must be in the same figure each time")


def test_check_on_a_noisy_machine() -> None:
    rng = random.Random(1)

    def fails(slowdown: float) -> bool:
        turns = itertools.count()

        def turn() -> float:
            """The machine's speed changes threefold every seven turns, and each turn has noise of its own."""
            return (1, 3)[next(turns) // 7 % 2] * rng.lognormvariate(0, 0.15)

        return bool(losses.repeated_losses(lambda: {losses.TIME: losses.time_ratio(lambda: slowdown * turn(), turn, 9)}))

    expect(not any(fails(1) for _ in range(500)), "an unchanged program passes")
    expect(all(fails(2) for _ in range(500)), "a program that is half as fast fails")


def test_page():
    whole = page({"engines": engine_page.section(made_up_engines(50)), "removal": "former\n"}, "")
    expect(page({"removal": "new\n"}, whole) == whole.replace("former", "new"), "a part that is not measured keeps its section")
    expect("example: not run" in whole and whole.isascii(), "the page names a peer that is not there")
    expect(parts_of(["cold", "counts", "values", "puts", "clear"]) == ["engines", "counts", "removal"], "old names select their successors")
    with tempfile.TemporaryDirectory() as scratch:
        path = os.path.join(scratch, "figures.json")
        figures.write_json(path, made_up_engines(50))
        expect(figures.read_json(path) == made_up_engines(50), "the figures are kept for --resume")


def made_up_engines(fence: float) -> dict[str, Any]:
    figures = {"native": 100, "fencefs": fence, engine_rows.COPYING: 300, engine_rows.MERGERFS: 200}
    rows = {str(row): {name: [figures.get(name, 150)] * 2 for name in row.columns} for row in engine_rows.ROWS}
    counted = {"fencefs": {"requests": {"LOOKUP": 3, "CREATE": 5}, "system calls": {"read": 8}}}
    return {"about": "- kernel: Linux 6.1.0", "rounds": 7, "seed": 1, "round_mib": 8, "options": [], "load": 0, "mergerfs": "", "real drive": "",
            "rows": rows, "processor": rows, "event loop": rows, "counts": {str(row): counted for row in engine_rows.ROWS if row.is_counted}}


def test_library() -> None:
    head = ["Request", *(setting for settings in manual.BACKENDS for setting in settings), "library, fencefs"]
    table = markdown_table(head, [["put, own drive, 8 x 2 MiB", "1,100", "900", "5", "", "7", "9", "6", "4"]])
    block = manual.library_block(page({"library": f"{table}\n"}, ""))["library"]
    expect(block.endswith("| 1,100 / 900 | 5 / 5 | 7 / 6 | 4 |"), "the manual has the defaults and the best setting")


def test_engines() -> None:
    def verdicts(measured: dict[str, Any], beginning: str) -> list[str]:
        lines = (engine_page.verdict(measured, target) for target in engine_rows.TARGETS)
        return [line[-1] for line in lines if line[0].startswith(beginning)]

    expect(verdicts(made_up_engines(199), "SGLang put 2 MiB, 8 threads, with") == ["met"] * 2, "within 2 x ext4, and ahead of mergerfs")
    expect(verdicts(made_up_engines(201), "SGLang put 2 MiB, 8 threads, with") == ["NOT MET"] * 2, "neither")
    expect(verdicts(made_up_engines(100), "library put 128") == ["NOT MET"], "8 requests are too many for the library")
    expect(verdicts(made_up_engines(100), "vLLM cold get") == ["NOT MET", "met"], "each column of a row has its own target")
    expect(len(set(map(str, engine_rows.ROWS))) == len(engine_rows.ROWS), "each row has a name of its own")
    partial = made_up_engines(140)
    del partial["rows"]["vLLM put 2 MiB, 8 threads"], partial["rows"]["vLLM put 2 MiB, 8 threads, with room"]
    section = engine_page.section(partial)
    expect(section.count("not measured") == 1 and not manual.is_complete(partial), "an interrupted run has a page, and leaves the manual")
    expect("No figure yet: vLLM put 2 MiB, 8 threads, with room; vLLM put 2 MiB, 8 threads.\n" in section, "it names the missing rows")
    expect("| vLLM put 8 MiB, 8 threads | 100 | 1.40 | 3.00 |" in section, "a cell is a multiple of ext4's time")
    with tempfile.TemporaryDirectory() as scratch:
        plot.draw({str(row): made_up_engines(140)["rows"][str(row)] for row in engine_rows.MANUAL}, os.path.join(scratch, "plot.svg"))
        with open(os.path.join(scratch, "plot.svg"), encoding="ascii") as drawn:
            expect(drawn.read().count("<rect") == 1 + 2 + 2 * len(engine_rows.MANUAL), "a bar for each figure")


def test_load(binary: str) -> None:
    """Needs the program, so the mount tests run it."""
    for row in engine_rows.FURTHER:
        with tempfile.TemporaryDirectory() as scratch:
            engine = Engine(row, scratch, random.Random(1), binary)
            engine.put(3)
            engine.put_and_evict(2)
            took = engine.put(3) if row.operation == "put" else engine.use_all()
            left = sorted(entry.path for entry in os.scandir(scratch))
            expect(took.seconds > 0 and left == sorted(engine.stored), f"{row} runs, and leaves its keys and nothing else")


def test_manual() -> None:
    def read(name: str) -> str:
        with open(os.path.join(ROOT, name), encoding="utf-8") as text:
            return text.read()

    measured = made_up_engines(200)
    measured["rows"]["vLLM put 2 MiB, 8 threads"]["fencefs"] = [140, 140]
    sizes = "".join(f"| {row.label}, {row.unit} | 2.00 | 30.00 |\n" for row in large.ROWS)
    blocks = manual.engine_blocks(measured) | manual.large_block(f"## Millions of keys\n| Keys | 1,000,000 | 10,000,000 |\n{sizes}")
    blocks |= manual.first_table_blocks("## Whole requests\n\n| first table |\n\n| second table |\n\n## Memory\n")
    expect(blocks["requests"] == "| first table |", "the manual has the table of whole requests")
    blocks |= manual.headline_block(read("benches/results/bench.md"))
    expect(blocks["headline"].strip() in read("README.md"), "the README's table follows from the results")
    expect("ms) | **1.40** / 3.00 (0.10 ms) | **2.00**" in blocks["summary"], "the summary has each figure under its size")
    expect("| Start after a crash | **2.0 s** | **30 s** | 5.0 min |" in blocks["large"], "a size that was not measured follows from the nearest")
    pages = "".join(manual.filled(read(name), blocks) for name in manual.PAGES)
    expect(all(block in pages for block in blocks.values()), "the manual has a place for each block")
    expect(manual.filled(pages, blocks) == pages, "a second run replaces the first one's blocks")


def test_neighbours() -> None:
    fast = neighbours.Latencies.of([0.0005] * 200, [0.002] * 199 + [0.2])
    slow = neighbours.Latencies.of([0.0005] * 200, [0.02] * 199 + [0.3])
    expect(fast == (0.5, 0.5, 2, 200, 200) and not neighbours.missed_targets(fast, None), "one slow call of 200 is only the longest")
    expect(len(neighbours.missed_targets(slow, fast)) == 2, "the 99th percentile and the longest call have targets")
    expect(not neighbours.missed_targets(slow, slow), "which follow the plain directories where those are slow")


def test_large_host_page() -> None:
    def result(cell: large_host_page.Cell, own: float, plain: float) -> str:
        tables = large_host_page.tables({cell: (own,), cell._replace(column=engine_rows.PLAIN): (plain,)})
        results = page({"large-host": f"{tables}\n"}, "")
        shown = manual.first_table(manual.first_table_blocks(results)["large-host"] + "\n")
        full = manual.first_table(manual.section_of(results, "large-host"))
        expect(shown == [["Case", "fencefs", "ext4"], full[-1][:3]], "the manual shows the measurements without the targets")
        return full[-1][-1]

    victims = next(iter(large_host_page.DEPTH_TARGETS))
    expect([result(victims, own, 60) for own in (23, 24)] == ["NOT MET", "met"], "a depth is a lower limit")
    neighbour = next(iter(large_host_page.TIME_TARGETS))
    expect([result(neighbour, own, 2) for own in (3, 3.2)] == ["met (1.50)", "NOT MET (1.60)"], "a time is compared with ext4's")
    expect(result(neighbour, math.inf, 3) == "NOT MET", "a get that did not end misses its target")
    expect(result(neighbour, 1, math.inf) == "not compared", "no target is met because ext4's get did not end")
    table = large_host_page.tables({victims._replace(threads=1): (12, 3), victims._replace(column="mergerfs"): ()})
    expect(table.endswith("| fencefs | 12 (3.0) |  |\n| mergerfs |  | refused |"), "a refusal differs from a cell that was not chosen")


def test_day() -> None:
    def call(tenant: str, name: str, began: float, ended: float, error: int) -> Call:
        return Call(tenant, name, began, began, ended, error)

    events = [verdict.Event("calm", 0), verdict.Event("removal", 10, verdict.REMOVAL, "a", settled=20)]
    calls = [call("a", "close", 9, 21, errno.ESTALE), call("a", "rename", 11, 12, 0), call("a", "close", 1, 2, errno.ESTALE),
             call("b", "close", 11, 12, errno.ESTALE), call("a", "close", 21, 22, errno.ESTALE), call("a", "close", 11, 12, errno.ENOSPC)]
    calm, removal = verdict.tallies(events, Record(calls, [Wrong("a", "wrong bytes", 3)])).values()
    expect(calm.forbidden == {"a got close ESTALE": 1, "a got wrong bytes": 1}, "nothing may fail without an event")
    expect(removal.allowed == {"close ESTALE": 1} and (removal.puts, removal.longest_seconds) == (1, 12), "a call counts where it ends")
    expect(removal.forbidden == {"a got close ESTALE": 1, "b got close ESTALE": 1, "a got close ENOSPC": 1},
           "an event excuses no other tenant, later put or other errno")
    crash = verdict.Event("crash", 0, verdict.DEATH)
    for name, error in (("create", errno.ENOENT), ("mkdir", errno.ESTALE)):
        lost = [crash.allows(call(tenant, name, 1, 2, error)) for tenant in ("vllm", "sglang")]
        expect(lost == [True, False], "a crash loses only directories that were made on demand")
    figures = {"large put beside small ones": 2.0, "large put alone": 1.0, "lateness of expiry under overload": math.inf,
               "lateness of retention under overload": 2.0}
    results = {"is_complete": True, "events": {"a reload, with a stand-in": vars(removal)}, "figures": figures}

    def verdicts() -> list[str]:
        return [cells[-1] for cells in manual.first_table(day.target_table({"new": results}) + "\n")[1:]]

    expect(verdicts() == ["NOT MET", "NOT MET", "met", "NOT MET", "met"], "each target is an upper limit")
    results["is_complete"] = False
    expect("met" not in verdicts(), "a day that ended early meets no target")


def test_gauges() -> None:
    gauge = gauged_disk.Gauge(latency=10)
    queue = gauged_disk.Queue(gauge)
    for second in (1, 2):
        queue.add(gauged_disk.Waiting(second, second, 100 * second, b""))
    expect(not queue.take_due(10) and (gauge.waiting, gauge.waiting_bytes) == (2, 300), "requests wait together")
    expect(queue.take_due(11) and not queue.take_due(11), "each request waits for the latency")
    gauge.latency = 0
    expect(queue.take_due(11) and (gauge.waiting, gauge.waiting_bytes, gauge.total) == (0, 0, 2), "a lowered latency applies at once")


def test_crowd() -> None:
    gauge = gauged_disk.Gauge()
    together = threading.Barrier(3 + 1, timeout=60)
    # The clients' user may not reach the temporary directory by its whole path.
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        os.chmod(scratch, 0o755)
        tenant = crowds.Tenant(Place("./default"), "default", 4, uses_library=False)

        def put_and_miss(client: crowds.Client) -> None:
            tenant.put(client)
            together.wait()
            client.call("get", tenant.new_keys(1))

        try:
            with tenant.clients(3, direct=False) as clients, crowds.crowd(clients, put_and_miss, gauge, 5):
                together.wait()
                expect(gauge.latency == 5 and len(os.listdir(tenant.directory)) == 3, "each writer has its own directory on a slow disk")
        except FileNotFoundError:
            expect(gauge.latency == 0, "the disk is fast again after a crowd")
        else:
            expect(False, "a failed client fails its crowd")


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
    test_check()
    test_check_on_a_noisy_machine()
    test_page()
    test_engines()
    test_library()
    test_manual()
    test_neighbours()
    test_large_host_page()
    test_day()
    test_gauges()
    test_crowd()
    test_counts()
    test_clients()
    print("bench: self-test passed")
