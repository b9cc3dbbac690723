//! A real etcd for tests: on loopback, with a directory of its own, gone with the test process.

use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::config::EtcdSettings;

/// A shell script that runs etcd, and kills it when the script's input closes, so that etcd never outlives the tests.
const WRAPPER: &str = r#"
dir=$1; shift
"$@" >"$dir/log" 2>&1 &
pid=$!
cat >/dev/null
kill -9 $pid
wait $pid 2>/dev/null
[ -e "$dir/keep" ] || rm -rf "$dir"
"#;

/// An etcd cluster with one member.
pub(crate) struct EtcdServer {
    pub(crate) client: u16,
    peer: u16,
    dir: std::path::PathBuf,
    more: Vec<String>,
    wrapper: Child,
    pipe: Option<ChildStdin>,
}

impl EtcdServer {
    /// The server that all tests share which do not disturb it. Prints a note and returns `None` if etcd is not installed.
    pub(crate) fn shared() -> Option<&'static EtcdServer> {
        static SHARED: OnceLock<Option<EtcdServer>> = OnceLock::new();
        SHARED.get_or_init(|| EtcdServer::start(&[])).as_ref()
    }

    /// Starts a server for one test alone. `more` has further arguments for etcd.
    pub(crate) fn start(more: &[&str]) -> Option<EtcdServer> {
        let found = Command::new("etcd").arg("--version").output();
        if found.is_err() {
            eprintln!("skipped: there is no etcd (install the package etcd-server)");
            return None;
        }
        let client = free_port();
        let peer = free_port();
        let dir = tempfile::tempdir().unwrap().keep();
        let more: Vec<String> = more.iter().map(|m| (*m).to_owned()).collect();
        let (wrapper, pipe) = run(&dir, client, peer, &more);
        let server = EtcdServer { client, peer, dir, more, wrapper, pipe: Some(pipe) };
        server.wait_until_there();
        Some(server)
    }

    /// Restarts the server after [`EtcdServer::stop`], with the data that it had.
    pub(crate) fn start_again(&mut self) {
        let (wrapper, pipe) = run(&self.dir, self.client, self.peer, &self.more);
        (self.wrapper, self.pipe) = (wrapper, Some(pipe));
        self.wait_until_there();
    }

    /// Kills the server, and keeps its data directory.
    pub(crate) fn stop(&mut self) {
        std::fs::write(self.dir.join("keep"), "").unwrap();
        self.end();
        std::fs::remove_file(self.dir.join("keep")).unwrap();
    }

    fn end(&mut self) {
        self.pipe = None;
        self.wrapper.wait().unwrap();
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client)
    }

    /// Settings for a new ledger, under a prefix that no other test uses.
    pub(crate) fn settings(&self) -> EtcdSettings {
        EtcdSettings {
            endpoints: vec![self.endpoint()],
            prefix: format!("test/{}", Uuid::new_v4()),
            ..EtcdSettings::default()
        }
    }

    fn wait_until_there(&self) {
        let end = Instant::now() + Duration::from_secs(60);
        let health = format!("http://{}/health", self.endpoint());
        let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
        while agent.get(&health).call().is_err() {
            let log = || std::fs::read_to_string(self.dir.join("log")).unwrap_or_default();
            assert!(Instant::now() < end, "etcd did not come up: {}", log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for EtcdServer {
    fn drop(&mut self) {
        self.end();
        drop(std::fs::remove_dir_all(&self.dir));
    }
}

/// Finds a free TCP port. A UDP socket with the same number, never closed, keeps other test processes off the port.
fn free_port() -> u16 {
    loop {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        if UdpSocket::bind(address).map(std::mem::forget).is_ok() {
            return address.port();
        }
    }
}

fn run(dir: &Path, client: u16, peer: u16, more: &[String]) -> (Child, ChildStdin) {
    let client = format!("http://127.0.0.1:{client}");
    let peer = format!("http://127.0.0.1:{peer}");
    let mut wrapper = Command::new("sh")
        .args(["-c", WRAPPER, "wrapper"])
        .arg(dir)
        .args(["etcd", "--name", "one", "--data-dir"])
        .arg(dir.join("data"))
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &format!("one={peer}")])
        .args(more)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let pipe = wrapper.stdin.take().unwrap();
    (wrapper, pipe)
}
