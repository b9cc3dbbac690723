//! An etcd that is slow, stopped or away for a while, and who waits for a removal meanwhile.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::fleet::etcd::Cluster;
use crate::fleet::{PATIENCE, fill, fleet, has, listed, request, storage_id, submit, wait_complete_at};
use crate::harness::{BINARY, Builder, Mount, can_mount, fencefs, wait_until};
use crate::removal::interfaces::caller;
use crate::space::eviction::Immutable;

/// A member that is stopped takes connections and says nothing, which costs more than one that is dead.
#[test]
fn a_leader_that_hangs_holds_up_nobody() {
    let Some((mut cluster, mounts)) = fleet::<2>(3) else { return };
    for n in 1..=2 {
        mounts.iter().for_each(fill);
        let leader = cluster.wait_for_leader();
        cluster.freeze(leader);
        let generation = submit(&mounts[0], &format!("tenant=default id=hang{n}"));
        wait_complete_at(&mounts, generation);
        assert!(mounts.iter().all(|m| !has(m, "default") && has(m, "other")));
        cluster.thaw(leader);
        assert_eq!(generation, n, "what the one that hung was told as well has happened once");
    }
}

#[test]
fn an_idle_daemon_logs_that_its_member_hangs() {
    let Some(mut cluster) = can_mount().then(|| Cluster::start(3)).flatten() else { return };
    let log = tempfile::NamedTempFile::new().unwrap();
    let builder = Builder::new().arg("--coordinator").arg(cluster.coordinator());
    let _m = builder.arg("--log-file").arg(log.path().to_str().unwrap()).mount();
    cluster.freeze(0);
    assert!(wait_until(PATIENCE, || fs::read_to_string(log.path()).unwrap().contains("does not serve")));
    cluster.thaw(0);
}

/// How long one question may take where all of etcd takes connections and says nothing.
const LONGEST: Duration = Duration::from_secs(20);

/// Each way to ask is told that nobody answers, in time, and what needs nobody's answer goes on. Afterwards the same is done.
#[test]
fn who_asks_while_the_coordinator_hangs_is_told_so_in_time() {
    let Some((mut cluster, mut mounts)) = fleet::<2>(1) else { return };
    mounts.iter().for_each(fill);
    let absent = storage_id(&mounts[1]);
    mounts[1].umount();
    let m = &mounts[0];
    let generation = submit(m, "tenant=default");
    assert!(wait_until(PATIENCE, || listed(&request(m, generation), "acked").len() == 1));
    let forget = [Path::new("forget"), &m.mnt, Path::new("--storage"), Path::new(&absent)];
    let poll = || m.control(&format!("poll storage={absent}"));
    let in_time = |what: &str, ask: &mut dyn FnMut()| {
        let begun = Instant::now();
        ask();
        assert!(begun.elapsed() < LONGEST, "{what} took {:?}", begun.elapsed());
    };
    let mut peer = caller(m);
    peer.run("fd = control(R)");

    cluster.freeze(0);
    in_time("poll", &mut || {
        let (done, reply) = poll();
        assert_eq!((done, &reply["error"]), (Err(libc::EHOSTUNREACH), &"EHOSTUNREACH".into()), "{reply}");
    });
    in_time("forget", &mut || {
        let (code, why) = fencefs(forget).failed();
        assert!(code == 1 && why.contains("cannot forget: no etcd answers"), "{why}");
    });
    for ask in ["call(fd, REMOVE_ALL, 1, b'other')", "call(fd, QUERY, 1, b'default', 1)"] {
        in_time(ask, &mut || assert_eq!(peer.error(ask), "EHOSTUNREACH", "{ask}"));
    }
    assert!(has(m, "other"), "what nobody has recorded removes nothing");
    cluster.thaw(0);

    assert!(wait_until(PATIENCE, || poll().0.is_ok()));
    assert_eq!(poll().1["pending"][0]["generation"], generation);
    fencefs(forget).ok();
    wait_complete_at([m], generation);
}

/// `fencefs bump` has no daemon that would wait in its place.
#[test]
fn a_bump_gives_up_on_a_coordinator_that_says_nothing() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let coordinator = format!("etcd://{}/fleet", silent.local_addr().unwrap());
    let begun = Instant::now();
    let (code, why) = fencefs(["bump", "--coordinator", &coordinator]).failed();
    assert!(code == 1 && why.contains("no etcd answers") && begun.elapsed() < LONGEST, "{why}");
}

fn remove_all<'a>(m: &'a Mount, more: &[&'a str]) -> Vec<&'a Path> {
    let words = [Path::new("remove-all"), &m.mnt, Path::new("--tenant=default")];
    words.into_iter().chain(more.iter().map(|word| Path::new(*word))).collect()
}

/// `fencefs remove-all` ends with 1 when its time is over and says whom the request waits for; one that has time waits on
/// while etcd is away, and ends with 0 when all have removed.
#[test]
fn who_waits_for_a_removal_waits_through_an_outage() {
    let Some((mut cluster, mut mounts)) = fleet::<2>(1) else { return };
    mounts.iter().for_each(fill);
    let absent = storage_id(&mounts[1]);
    mounts[1].kill();
    let (code, why) = fencefs(remove_all(&mounts[0], &["--timeout=4s"])).failed();
    assert_eq!(code, 1, "{why}");
    assert!(why.contains("request 1 is durable, and not complete after 4s"), "{why}");
    assert!(why.contains(&format!("waits for {absent}, host ")) && !why.contains("and for"), "{why}");
    fencefs(remove_all(&mounts[0], &["--no-wait"])).ok();

    let said = mounts[0].scratch.join("said");
    let file = File::create(&said).unwrap();
    let mut waiting = Command::new(BINARY)
        .args(remove_all(&mounts[0], &["--timeout=100s", "--id=patient"]))
        .stdin(Stdio::null())
        .stdout(file.try_clone().unwrap())
        .stderr(file)
        .spawn()
        .unwrap();
    let says = || fs::read_to_string(&said).unwrap();
    assert!(wait_until(PATIENCE, || listed(&request(&mounts[0], 3), "acked").len() == 1));
    cluster.kill_all();
    assert!(wait_until(PATIENCE, || says().contains("still waiting: no etcd answers")), "{}", says());
    // Who comes only now has nothing recorded, and is told so.
    let (code, why) = fencefs(remove_all(&mounts[0], &[])).failed();
    assert!(code == 1 && why.contains("no etcd answers") && !why.contains("durable"), "{why}");
    assert!(waiting.try_wait().unwrap().is_none());
    cluster.revive_all();
    mounts[1].mount();
    assert!(wait_until(PATIENCE, || waiting.try_wait().unwrap().is_some()), "{}", says());
    assert!(waiting.wait().unwrap().success(), "{}", says());
    assert!(says().contains("generation 3, tenant default: complete"), "{}", says());
    assert!(!has(&mounts[1], "default"));
}

/// Who waits is told why, also where it is another host that cannot remove.
#[test]
fn who_waits_for_a_removal_is_told_what_keeps_another_host() {
    let Some((_cluster, mounts)) = fleet::<2>(1) else { return };
    mounts.iter().for_each(fill);
    let Some(stuck) = Immutable::new(mounts[1].store.join("data/t/default/0")) else { return };
    let (code, why) = fencefs(remove_all(&mounts[0], &["--timeout=5s"])).failed();
    assert!(code == 1 && why.contains("an attempt failed") && why.contains("data/t/default/0"), "{why}");
    drop(stuck);
    wait_complete_at(&mounts, 1);
}

/// Answers as a learner of etcd 3.6 does.
const LEARNER: &str = r#"
import http.server, threading
asked = []
class Learner(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        asked.append(self.rfile.read(int(self.headers['content-length'])))
        self.send_response_only(400)
        self.end_headers()
        self.wfile.write(b'{"code": 9, "message": "etcdserver: rpc not supported for learner"}')
server = http.server.ThreadingHTTPServer(('127.0.0.1', 0), Learner)
threading.Thread(target=server.serve_forever, daemon=True).start()
"#;

#[test]
fn a_learner_among_the_endpoints_is_passed_over() {
    let Some((cluster, [mut m])) = fleet::<1>(1) else { return };
    let mut learner = m.peer();
    learner.run(LEARNER);
    let first = format!("etcd://127.0.0.1:{},", learner.int("server.server_port"));
    m.set_arg("--coordinator", &cluster.coordinator().replace("etcd://", &first));
    m.remount();
    fill(&m);
    wait_complete_at([&m], submit(&m, "scope=global"));
    assert!(learner.int("len(asked)") > 0);
}
