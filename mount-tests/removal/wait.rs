//! What programs see while a removal is under way: it is held open at a named step.

use std::path::Path;
use std::time::Duration;

use crate::barrier::{Barrier, wait_until_stuck};
use crate::harness::{Builder, Mount, each_with, fencefs, wait_until};
use crate::removal::interfaces::caller;
use crate::removal::{
    Bystander, Control, OTHER, PATIENCE, assert_counters_equal_the_disk, assert_empty, epoch, generation,
    list, query, remove, requests, tenant, two_tenants, wait_complete,
};

/// A mount whose removals stop at a step, for good.
fn held(step: &'static str) -> impl Fn(Builder) -> Builder {
    move |b| b.arg("--fence-wait").arg("300ms").env("FAILPOINTS", &format!("{step}=pause"))
}

/// Ends the daemon that is held, and goes on without the fail point.
#[track_caller]
fn go_on(m: &mut Mount) {
    m.kill();
    m.unset_env("FAILPOINTS");
    m.mount();
}

/// Submits, and waits until the scope's fence is closed.
#[track_caller]
fn begin(m: &Mount, control: &mut Control, words: &str) -> u64 {
    let number = generation(&control.ask(&format!("remove-all {words}")));
    let closed = wait_until(Duration::from_secs(20), || tenant(m, "a")["state"] != "ready");
    assert!(closed, "{}", m.status());
    number
}

/// What the ioctl tells while one removal is at work and another one waits for it.
#[test]
fn programs_are_told_whether_a_removal_has_begun() {
    each_with(held("removal.delete"), |m| {
        two_tenants(m);
        let (mut control, mut program) = (Control::open(m), caller(m));
        program.run("fd = control(R)");
        let first = begin(m, &mut control, "tenant=a");
        let mut state = |scope, tenant, generation| {
            program.int(&format!("call(fd, QUERY, {scope}, b'{tenant}', {generation})[3]"))
        };
        assert!(wait_until(PATIENCE, || state(1, "a", first) == 1), "removing");
        let all = generation(&control.ask("remove-all scope=global"));
        assert_eq!(state(0, "", all), 0, "pending");
        go_on(m);
        assert_eq!(caller(m).int(&format!("finish(control(R), 0, b'', {all})")), 3);
    });
}

/// RFC matrix: "Write/offload attempted after the fence"; INTERFACE: `--fence-wait`, EBUSY.
#[test]
fn writes_wait_for_the_fence_and_are_then_busy() {
    for step in ["removal.trash", "removal.delete", "ledger.ack"] {
        each_with(held(step), |m| {
            two_tenants(m);
            let b = Bystander::look(m);
            let (mut a, mut early, mut other) = (m.peer(), m.peer(), m.peer());
            a.run("import time");
            early.run("fd = os.open(R + '/a/early', os.O_CREAT | os.O_WRONLY); os.write(fd, b'e')");
            early.run("tmp = os.open(R + '/a/.tmp', os.O_CREAT | os.O_WRONLY); os.write(tmp, b'e')");
            let mut control = Control::open(m);
            let number = begin(m, &mut control, "tenant=a");
            // Admitted before: cancelled at once, without a wait for the end.
            assert_eq!(early.error("os.close(fd)"), "ESTALE", "{step}");
            let renamed = early.error("os.rename(R + '/a/.tmp', R + '/a/k1')");
            assert!(["ESTALE", "EBUSY", "ENOENT"].contains(&renamed.as_str()), "{step}: {renamed}");
            for write in ["write(R + '/a/new', b'x')", "os.mkdir(R + '/a/d')", "os.symlink('x', R + '/a/s')"]
            {
                a.begin(&format!(
                    "t = time.monotonic()\ntry: {write}\nfinally: waited = time.monotonic() - t"
                ));
                other.run(
                    "t = R + '/b/.t'; write(t, b'b' * 70000); os.rename(t, R + '/b/n'); assert len(read(R + '/b/n')) == 70000
os.truncate(R + '/b/n', 5); os.unlink(R + '/b/n'); os.mkdir(R + '/b/dd'); os.rmdir(R + '/b/dd')",
                );
                let answer = a.finish();
                assert_eq!(answer["errno"], "EBUSY", "{step} {write}: {answer}");
                assert!(a.run("waited").as_f64().unwrap() >= 0.25, "{step} {write} did not wait");
            }
            // Looking never waits, and never sees the old keys come back.
            m.shell("timeout 5 ls $R; timeout 5 stat -f $R; timeout 5 stat $R/a; timeout 5 ls -A $R/b").ok();
            assert_eq!(tenant(m, "b")["state"], "ready");
            assert_ne!(query(m, &format!("generation={number}"))["state"], "complete");
            b.assert_untouched(m);
            go_on(m);
            wait_complete(m, &format!("generation={number}"));
            assert_empty(m, "a");
            b.assert_untouched(m);
            m.shell("echo new > $R/a/new; [ $(cat $R/a/new) = new ]").ok();
            assert_eq!(epoch(m, "a"), number);
            assert_counters_equal_the_disk(m);
        });
    }
}

/// INTERFACE: a mutation waits up to `--fence-wait`: one that ends in time goes through, under the new epoch.
#[test]
fn a_write_that_waits_long_enough_goes_through_under_the_new_epoch() {
    each_with(
        |b| b.arg("--fence-wait").arg("30s").barriers(),
        |m| {
            let verifying = Barrier::at(m, "removal.verify");
            two_tenants(m);
            let (mut a, mut rename) = (m.peer(), m.peer());
            let mut control = Control::open(m);
            let number = begin(m, &mut control, "tenant=a");
            a.begin("write(R + '/a/waited', b'w')");
            rename.begin("os.mkdir(R + '/a/dir'); write(R + '/a/dir/.t', b't'); os.rename(R + '/a/dir/.t', R + '/a/dir/k')");
            wait_until_stuck(m, &a);
            wait_until_stuck(m, &rename);
            drop(verifying);
            for peer in [&mut a, &mut rename] {
                let answer = peer.finish();
                assert!(answer.get("ok").is_some(), "{answer}");
            }
            wait_complete(m, &format!("generation={number}"));
            assert_eq!(a.text("os.getxattr(R + '/a/waited', 'user.fencefs.epoch')"), number.to_string());
            m.shell("[ $(cat $R/a/waited) = w ]; [ $(cat $R/a/dir/k) = t ]; [ \"$(ls $R/a | wc -l)\" = 2 ]")
                .ok();
            assert_counters_equal_the_disk(m);
        },
    );
}

/// The answer alone is the boundary: the removal itself has not taken its first step. With the other fail points the kernel
/// is one before Linux 6.16.
#[test]
fn an_accepted_removal_holds_before_it_has_begun() {
    for points in ["removal.fence=pause", "removal.fence=pause;boundary.epoch=return;boundary.prune=return"] {
        each_with(
            |b| b.arg("--fence-wait").arg("300ms").env("FAILPOINTS", points),
            |m| {
                two_tenants(m);
                m.shell("find $R/a $R/b | wc -l").ok();
                let (b, mut inside) = (Bystander::look(m), m.peer());
                inside.run("os.chdir(R + '/a/deep/er'); os.stat('k1'); os.listdir('.')");
                let mut control = Control::open(m);
                let number = generation(&control.ask("remove-all tenant=a"));
                m.shell("[ -z \"$(ls -A $R/a)\" ]; refused 'No such file' stat $R/a/k1
                     refused 'No such file' cat $R/a/deep/er/k1; refused 'No such file' cat $R/a/.fencefs/by-key/k1").ok();
                assert_eq!(inside.error("os.stat('k1')"), "ENOENT", "{points}");
                let mut a = m.peer();
                assert_eq!(a.error("write(R + '/a/k1', b'new')"), "EBUSY", "{points}");
                assert_eq!(a.error("os.mkdir(R + '/a/deep')"), "EBUSY", "{points}");
                assert_eq!(a.error("os.rmdir(R + '/a')"), "EBUSY", "{points}");
                b.assert_untouched(m);
                control.ask("remove-all scope=global");
                m.shell("[ -z \"$(ls -A $R/b)\" ]; refused 'No such file' stat $R/b/k1").ok();
                assert_eq!(a.error("write(R + '/b/k1', b'new')"), "EBUSY", "{points}");
                go_on(m);
                wait_complete(m, &format!("generation={}", number + 1));
                m.shell("echo new > $R/a/k1; echo new > $R/b/k1; [ \"$(cat $R/?/k1)\" = $'new\\nnew' ]").ok();
                assert_counters_equal_the_disk(m);
            },
        );
    }
}

/// A global removal closes every tenant, and a held one of a tenant only that.
#[test]
fn a_global_removal_under_way_closes_every_tenant() {
    each_with(held("removal.delete"), |m| {
        two_tenants(m);
        m.shell("echo x > $M/k").ok();
        let mut control = Control::open(m);
        let number = begin(m, &mut control, "scope=global");
        let mut a = m.peer();
        for name in ["a", "b", "default"] {
            assert_eq!(a.error(&format!("write(R + '/{name}/new', b'x')")), "EBUSY", "{name}");
            assert_ne!(tenant(m, name)["state"], "ready", "{name}");
        }
        assert_eq!(m.status()["state"], "removing");
        go_on(m);
        wait_complete(m, &format!("generation={number}"));
        for name in ["a", "b", "default"] {
            assert_empty(m, name);
        }
        assert_counters_equal_the_disk(m);
    });
}

/// Two removals of one tenant at once: a caller who asks while one is under way is not told of its end as their own.
#[test]
fn requests_made_during_a_removal_are_carried_out_too() {
    each_with(
        |b| b.arg("--fence-wait").arg("30s").barriers(),
        |m| {
            let verifying = Barrier::at(m, "removal.verify");
            two_tenants(m);
            let b = Bystander::look(m);
            let mut streams: Vec<_> = (0..4).map(|_| Control::open(m)).collect();
            let numbers: Vec<u64> =
                streams.iter_mut().map(|c| generation(&c.ask("remove-all tenant=a"))).collect();
            assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
            drop(verifying.hold_first());
            for (stream, number) in streams.iter_mut().zip(&numbers) {
                let second = stream.line();
                assert_eq!((generation(&second), second["state"].as_str()), (*number, Some("complete")));
                assert!(epoch(m, "a") >= *number);
            }
            assert_eq!(epoch(m, "a"), numbers[3]);
            b.assert_untouched(m);
            let all = remove(m, "scope=global");
            assert_eq!(epoch(m, "b"), all);
            assert_counters_equal_the_disk(m);
        },
    );
}

/// poll(2), blocking and non-blocking reads, while nothing waits yet. A read can be interrupted, and the
/// request goes on.
#[test]
fn reads_of_a_reply_that_is_not_there_block_or_say_so() {
    each_with(held("removal.delete"), |m| {
        two_tenants(m);
        let mut control = Control::open(m);
        let number = begin(m, &mut control, "tenant=a id=held");
        assert!(!control.is_readable(Duration::from_millis(100)), "the second line is not there yet");
        let mut a = m.peer();
        a.run("import time, select; n = os.open(R + '/.fencefs/control', os.O_RDWR | os.O_NONBLOCK)");
        a.run("os.write(n, b'remove-all tenant=a id=held'); first = os.read(n, 4096)");
        assert_eq!(a.error("os.read(n, 4096)"), "EAGAIN");
        a.run("p = select.poll(); p.register(n, select.POLLIN); assert p.poll(50) == []");
        // Blocking, until a signal.
        a.run("c = os.open(R + '/.fencefs/control', os.O_RDWR); os.write(c, b'remove-all tenant=a id=held'); os.read(c, 4096)");
        a.run(
            "class Alarm(Exception): pass
def ring(*_): raise Alarm()
signal.signal(signal.SIGALRM, ring); signal.setitimer(signal.ITIMER_REAL, 0.3)
try: os.read(c, 4096); ended = 'answer'
except Alarm: ended = 'signal'",
        );
        assert_eq!(a.text("ended"), "signal");
        // Another reader is not in the way of the rest of the mount.
        m.shell("timeout 10 cat $R/.fencefs/status > $W/out; echo x > $R/b/x; rm $R/b/x").ok();
        go_on(m);
        assert_eq!(generation(&wait_complete(m, "id=held")), number);
        assert_empty(m, "a");
    });
}

/// Other users' requests and other tenants' removals go on while one is held.
#[test]
fn a_held_removal_does_not_hold_another_tenants() {
    each_with(
        |b| b.arg("--fence-wait").arg("300ms").barriers(),
        |m| {
            let verifying = Barrier::at(m, "removal.verify");
            two_tenants(m);
            let mut control = Control::open(m);
            let number = begin(m, &mut control, "tenant=a");
            let held = verifying.hold_first();
            let mut other = m.peer();
            other.run(&format!("becomes({OTHER})"));
            other.run("write(R + '/b/mine', b'x'); c = os.open(R + '/b/.fencefs/control', os.O_RDWR)");
            other.run("os.write(c, b'remove-all tenant=b'); g = json.loads(os.read(c, 4096).splitlines()[0])['generation']");
            let theirs = u64::try_from(other.int("g")).unwrap();
            assert!(theirs > number);
            wait_complete(m, &format!("generation={theirs}"));
            drop(held);
            wait_complete(m, &format!("generation={number}"));
            assert_empty(m, "a");
            assert_empty(m, "b");
            assert_counters_equal_the_disk(m);
        },
    );
}

/// A request that is carried out before its own caller hears that it was made: by the attempt for a later one.
#[test]
fn a_request_that_is_over_before_its_answer_is_not_waited_for() {
    each_with(Builder::barriers, |m| {
        two_tenants(m);
        let b = Bystander::look(m);
        std::thread::scope(|threads| {
            let submitted = Barrier::at(m, "ledger.submitted");
            let slow = threads.spawn(|| {
                // The kernel carries out the writes to one file one by one.
                Control::at(&m.mnt.join("a")).remove("tenant=a id=slow")
            });
            let held = submitted.hold_first();
            let number = remove(m, "tenant=a");
            drop(held);
            let told = slow.join().unwrap();
            assert_eq!((number, generation(&told)), (2, 1), "{told}");
        });
        let status = m.status();
        assert_eq!((&status["state"], &status["pending_requests"]), (&"ready".into(), &0.into()), "{status}");
        assert_empty(m, "a");
        b.assert_untouched(m);
    });
}

/// Whoever is told that a removal is complete may write there at once. Held between its acknowledgement and the opening of
/// its scope, it is over for nobody who asks this host, whichever way.
#[test]
fn a_removal_is_complete_when_its_scope_is_open_again() {
    for points in ["removal.open=pause", "removal.open=return"] {
        each_with(
            |b| b.arg("--fence-wait").arg("1ms").env("FAILPOINTS", points),
            |m| {
                two_tenants(m);
                let mut control = Control::open(m);
                let number = generation(&control.ask("remove-all tenant=a id=once"));
                let is_acked =
                    || query(m, "id=once")["acked"].as_array().is_some_and(|acked| !acked.is_empty());
                assert!(wait_until(PATIENCE, is_acked), "{}", query(m, "id=once"));
                assert_not_over(m, "a", number, points);
                match points {
                    "removal.open=pause" => {
                        assert!(!control.is_readable(Duration::from_millis(300)), "{points}")
                    }
                    _ => assert_eq!(control.line()["state"], "failed", "{points}"),
                }
                go_on(m);
                wait_complete(m, "id=once");
                m.shell("echo new > $R/a/new").ok();
            },
        );
    }
}

/// Nothing that a host says of a removal may be taken for its end, and nothing can be written there.
#[track_caller]
pub(crate) fn assert_not_over(m: &Mount, name: &str, number: u64, step: &str) {
    let asked = query(m, &format!("generation={number}"));
    let listed = requests(m).into_iter().find(|r| r["generation"] == number).unwrap();
    for request in [asked, listed] {
        assert!(["applied", "failed"].contains(&request["state"].as_str().unwrap()), "{step}: {request}");
        assert!(request["completed_ms"].is_null(), "{step}: {request}");
    }
    let state = caller(m).int(&format!("call(control(R), QUERY, 1, b'{name}', {number})[3]"));
    assert!([2, 4].contains(&state), "{step}: ioctl {state}");
    let status = m.status();
    assert_eq!(status["pending_requests"], 1, "{step}: {status}");
    let own = status["storage_id"].as_str().unwrap();
    let pending = list(&Control::open(m).ask(&format!("poll storage={own}")));
    assert_eq!((pending.len(), &pending[0]["generation"]), (1, &number.into()), "{step}: {pending:?}");
    let words = ["remove-all", "--tenant", name, "--id", "once", "--timeout", "1ms"].map(Path::new);
    let (code, text) = fencefs([words[0], &m.mnt].into_iter().chain(words[1..].iter().copied())).failed();
    assert!(code == 1 && text.contains("not complete"), "{step}: {text}");
    let mut peer = m.peer();
    assert_eq!(peer.error(&format!("write(R + '/{name}/new', b'x')")), "EBUSY", "{step}");
}
