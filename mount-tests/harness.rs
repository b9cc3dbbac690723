//! A store and a mount of the real binary, made for one test and removed after it.
//!
//! Everything outside is bounded in time: commands are killed by pid when they take too long, and a daemon that
//! outlives its test's patience is killed so that file calls fail instead of hanging. Only own processes are ended.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::Value;
use tempfile::TempDir;

pub(crate) use crate::machine::{can_mount, is_linux_at_least};
use crate::peer::{Peer, python3};
use crate::shipped;

/// The program under test. `FENCEFS_TEST_PROGRAM` names another one when the tests are built: an older one, to see which tests fail on it.
pub(crate) const BINARY: &str = match option_env!("FENCEFS_TEST_PROGRAM") {
    Some(program) => program,
    None => env!("CARGO_BIN_EXE_fencefs"),
};
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
const MOUNT_PATIENCE: Duration = Duration::from_secs(240);
/// Quotas and policies for the tests of removals: two that evict, and a quota that no disk reaches.
pub(crate) const EVICTING: [(&str, &str); 3] =
    [("64MiB", "mq-chain"), ("8TiB", "mq-chain"), ("64MiB", "fifo")];

/// What a command left.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Output {
    /// Standard output of a command that must have worked.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        // The summary of `scripts/test` repeats the start of this message, and a cause stands at the end of stderr.
        let last_said: Vec<_> = self.stderr.lines().rev().take(3).collect();
        assert!(self.status.success(), "{}; stderr from its end: {last_said:?}; {self:?}", self.status);
        self.stdout
    }

    /// Exit code and standard error of a command that must have failed.
    #[track_caller]
    pub(crate) fn failed(self) -> (i32, String) {
        assert!(!self.status.success(), "should have failed: {self:?}");
        (self.status.code().unwrap_or(-1), self.stderr)
    }

    /// Asserts that a command has failed, with these words in its standard error.
    #[track_caller]
    pub(crate) fn failed_with(self, words: &str) {
        let (_, said) = self.failed();
        assert!(said.contains(words), "should have failed with {words:?}: {said}");
    }
}

/// Names the socket that a daemon in the background logs to.
pub(crate) const SYSLOG_SOCKET: &str = "FENCEFS_SYSLOG_SOCKET";

/// Keeps daemons out of the machine's journal: they log to a test's own socket, or nowhere.
fn without_system_log(command: &mut Command) {
    if !command.get_envs().any(|(name, _)| name == SYSLOG_SOCKET) {
        command.env(SYSLOG_SOCKET, "");
    }
}

/// Runs a command to its end, or kills it. Output goes through files, so that a daemon which kept them open is no hang.
#[track_caller]
pub(crate) fn run(command: &mut Command) -> Output {
    let (mut out, mut err) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
    command.stdin(Stdio::null()).stdout(out.try_clone().unwrap()).stderr(err.try_clone().unwrap());
    without_system_log(command);
    // Tests compare messages, so these must not be translated.
    command.env("LANGUAGE", "C");
    let mut child = command.process_group(0).spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let mut status = None;
    if !wait_until(COMMAND_TIMEOUT, || {
        status = child.try_wait().unwrap();
        status.is_some()
    }) {
        // With what it started: the command leads a process group of its own.
        kill_process_group(Pid::from_child(&child), Signal::KILL).unwrap();
        child.wait().unwrap();
        panic!("{command:?} was not done after {COMMAND_TIMEOUT:?}");
    }
    let text = |file: &mut File| {
        let mut bytes = Vec::new();
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).unwrap();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    Output { status: status.unwrap(), stdout: text(&mut out), stderr: text(&mut err) }
}

/// Runs the binary under test.
#[track_caller]
pub(crate) fn fencefs<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Output {
    run(Command::new(BINARY).args(args))
}

/// Polls until the condition holds, bounded; for states that nothing can be told to signal. Not for races.
pub(crate) fn wait_until(patience: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + patience;
    loop {
        if condition() {
            return true;
        }
        if Instant::now() > end {
            return false;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Whether a program is installed, where root finds it.
pub(crate) fn has_program(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(name).exists())
        || Path::new("/usr/sbin").join(name).exists()
}

/// The values of `--passthrough` to test with.
pub(crate) fn passthrough_matrix() -> Vec<&'static str> {
    match std::env::var("FENCEFS_TEST_PASSTHROUGH").as_deref() {
        Ok("on") => vec!["on"],
        Ok("off") => vec!["off"],
        Ok("both") | Err(_) => vec!["on", "off"],
        Ok(other) => panic!("FENCEFS_TEST_PASSTHROUGH={other}: on, off or both"),
    }
}

/// Runs a test in two legs: with passthrough and the shipped options, and without either.
pub(crate) fn each(body: impl Fn(&mut Mount)) {
    each_with(|builder| builder, body);
}

/// The same with a mount of the test's own settings.
pub(crate) fn each_with(settings: impl Fn(Builder) -> Builder, body: impl Fn(&mut Mount)) {
    if !can_mount() {
        return;
    }
    for passthrough in passthrough_matrix() {
        if passthrough == "on" && !is_linux_at_least(6, 9) {
            eprintln!("skipped: this kernel has no passthrough");
            continue;
        }
        eprintln!("--passthrough {passthrough}");
        body(&mut settings(Builder::for_leg(passthrough)).arg("--passthrough").arg(passthrough).mount());
    }
}

/// Runs a long test on one mount. For tests that have empty values, so that passthrough plays no part.
pub(crate) fn once(body: impl Fn(&mut Mount)) {
    if can_mount() {
        body(&mut Builder::new().mount());
    }
}

/// Runs a test once: the `turn`-th in a row with passthrough, the next one without, and with eviction and without in
/// twos. For rows of many steps where each pair of settings need not meet each step.
#[cfg(feature = "failpoints")]
pub(crate) fn in_turn(turn: usize, settings: impl Fn(Builder) -> Builder, body: impl Fn(&mut Mount)) {
    let mut matrix = passthrough_matrix();
    matrix.retain(|passthrough| *passthrough == "off" || is_linux_at_least(6, 9));
    if !can_mount() || matrix.is_empty() {
        return;
    }
    let passthrough = matrix[turn % matrix.len()];
    let builder = settings(Builder::for_leg(passthrough)).evicting(turn / 2);
    eprintln!("--passthrough {passthrough}");
    body(&mut builder.arg("--passthrough").arg(passthrough).mount());
}

/// Settings of a mount to be made.
#[derive(Default)]
pub(crate) struct Builder {
    /// Whether the mount has the shipped options. `args` come after them, and override them.
    is_shipped: bool,
    args: Vec<OsString>,
    env: Vec<(String, String)>,
    tenant: Option<String>,
    within: Vec<OsString>,
    longer: Duration,
    has_barriers: bool,
}

impl Builder {
    /// The shipped options.
    pub(crate) fn new() -> Builder {
        Builder::default().shipped(true)
    }

    fn for_leg(passthrough: &str) -> Builder {
        Builder::new().shipped(passthrough == "on")
    }

    /// The shipped options, or the program's defaults without the supervisor.
    pub(crate) fn shipped(mut self, is_shipped: bool) -> Builder {
        self.is_shipped = is_shipped;
        self
    }

    /// No supervisor: a daemon that dies leaves a dead mount.
    pub(crate) fn unsupervised(self) -> Builder {
        self.arg("--no-supervise")
    }

    /// How much longer than others this test may take.
    pub(crate) fn longer_by(mut self, time: Duration) -> Builder {
        self.longer = time;
        self
    }

    /// Any argument of `fencefs mount`.
    pub(crate) fn arg(mut self, arg: impl AsRef<OsStr>) -> Builder {
        self.args.push(arg.as_ref().to_owned());
        self
    }

    /// `--size`.
    pub(crate) fn size(self, size: &str) -> Builder {
        self.arg("--size").arg(size)
    }

    /// `--evict`.
    pub(crate) fn evict(self, policy: &str) -> Builder {
        self.arg("--evict").arg(policy)
    }

    /// A quota that evicts, or one that no disk reaches, by turns.
    #[cfg(feature = "failpoints")]
    pub(crate) fn evicting(self, turn: usize) -> Builder {
        let (size, policy) = EVICTING[turn % EVICTING.len()];
        self.size(size).evict(policy)
    }

    /// A variable in the environment of the daemon, until [`Mount::unset_env`].
    pub(crate) fn env(mut self, name: &str, value: &str) -> Builder {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Lets the test hold the daemon's threads with a `Barrier`.
    #[cfg(feature = "failpoints")]
    pub(crate) fn barriers(mut self) -> Builder {
        self.has_barriers = true;
        self
    }

    /// `--tenant`: a view of that tenant alone.
    pub(crate) fn tenant(mut self, tenant: &str) -> Builder {
        self.tenant = Some(tenant.to_owned());
        self.arg("--tenant").arg(tenant)
    }

    /// A namespace that the daemon runs in, of the `kind` that nsenter(1) calls it by.
    pub(crate) fn within(mut self, kind: &str, namespace: &Path) -> Builder {
        let mut place = OsString::from(format!("--{kind}="));
        place.push(namespace);
        self.within = vec!["nsenter".into(), place, "--".into()];
        self
    }

    /// Makes the directories and mounts.
    #[track_caller]
    pub(crate) fn mount(self) -> Mount {
        let mut mount = self.prepare();
        mount.mount();
        mount
    }

    /// Makes the directories.
    pub(crate) fn prepare(self) -> Mount {
        let root = tempfile::Builder::new().prefix("fencefs-test-").tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let (store, mnt, scratch) = (path("store"), path("mnt"), path("scratch"));
        fs::create_dir(&mnt).unwrap();
        fs::create_dir(&scratch).unwrap();
        let watchdog = watch(mnt.clone(), MOUNT_PATIENCE + self.longer);
        let mut args = Vec::new();
        if self.is_shipped {
            let mut drive = OsString::from("--require-drive=");
            drive.push(shipped::drive_of(root.path()));
            args.extend([drive, shipped::PRESET.into()]);
        }
        args.extend(self.args);
        let mut mount = Mount {
            store,
            mnt,
            scratch,
            args,
            env: self.env,
            tenant: self.tenant,
            main: None,
            within: self.within,
            watchdog,
            root: Some(root),
        };
        if self.has_barriers {
            mount.set_env("FAILPOINT_BARRIERS", &mount.name());
        }
        mount
    }
}

/// Kills a mount's processes when the test takes too long: its file calls then fail instead of hanging for ever.
fn watch(mnt: PathBuf, patience: Duration) -> Sender<()> {
    let (stop, stopped) = channel();
    std::thread::spawn(move || {
        if stopped.recv_timeout(patience) == Err(RecvTimeoutError::Timeout) {
            for pid in processes_of(&mnt).into_iter().filter(|pid| has_argument(*pid, |arg| arg == b"mount"))
            {
                let killed = kill_process(pid, Signal::KILL);
                eprintln!("{}: not done after {patience:?}, killing {pid:?}: {killed:?}", mnt.display());
            }
        }
    });
    stop
}

/// The process that `fencefs mount` left running.
#[derive(Clone, Copy)]
struct MainProcess {
    pid: Pid,
    is_supervisor: bool,
}

/// A mounted store.
pub(crate) struct Mount {
    pub(crate) store: PathBuf,
    pub(crate) mnt: PathBuf,
    pub(crate) scratch: PathBuf,
    args: Vec<OsString>,
    env: Vec<(String, String)>,
    tenant: Option<String>,
    within: Vec<OsString>,
    main: Option<MainProcess>,
    #[expect(dead_code, reason = "dropping it ends the watchdog")]
    watchdog: Sender<()>,
    root: Option<TempDir>,
}

impl Mount {
    /// A name that no other test's mount has.
    pub(crate) fn name(&self) -> String {
        self.scratch.parent().and_then(Path::file_name).unwrap().display().to_string()
    }

    /// Where plain keys go: the default tenant's directory, or the view.
    pub(crate) fn keys(&self) -> PathBuf {
        if self.tenant.is_some() { self.mnt.clone() } else { self.mnt.join("default") }
    }

    /// The path of a plain key.
    pub(crate) fn key(&self, name: impl AsRef<OsStr>) -> PathBuf {
        self.keys().join(name.as_ref())
    }

    /// Runs `fencefs mount` as a person would: it returns when the mount answers.
    #[track_caller]
    pub(crate) fn mount(&mut self) {
        self.try_mount().ok();
        self.find_again();
    }

    /// Notes the daemon of a mount that was made another way.
    #[track_caller]
    pub(crate) fn find_again(&mut self) {
        assert!(self.is_mounted(), "mount returned 0 and nothing is mounted");
        let pid = self.find_process(|pid| !is_handed(pid));
        // Also in `-o`.
        let names =
            |name: &[u8]| has_argument(pid, |arg| arg.split(|b| b"-=,".contains(b)).any(|word| word == name));
        let is_supervisor =
            (names(b"supervise") || names(b"preset")) && !has_argument(pid, |arg| arg == b"--no-supervise");
        self.main = Some(MainProcess { pid, is_supervisor });
    }

    /// Runs `fencefs mount`, whatever comes of it.
    #[track_caller]
    pub(crate) fn try_mount(&self) -> Output {
        run(&mut self.mount_command())
    }

    /// Starts `fencefs mount` with what it says in a file.
    pub(crate) fn start_mounting(&self, out: &Path) -> Child {
        let file = File::create(out).unwrap();
        let mut command = self.mount_command();
        command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
        command.spawn().unwrap()
    }

    fn mount_command(&self) -> Command {
        let (store, mnt) = (self.store.as_os_str(), self.mnt.as_os_str());
        let mut words = self.within.iter().map(OsString::as_os_str).chain([OsStr::new(BINARY)]);
        let mut command = Command::new(words.next().expect("at least the binary"));
        command.args(words).args([OsStr::new("mount"), store, mnt]);
        if let Some(checksum) = std::env::var_os("FENCEFS_TEST_CHECKSUM") {
            command.arg("--checksum").arg(checksum);
        }
        // The default quota would depend on what the other tests have stored.
        command.arg("--options=size=90%");
        // A test that wants a supervisor asks for it, by the preset or by an option, which overrides this one.
        if !self.args.iter().any(|arg| arg.to_string_lossy().contains("preset")) {
            command.arg("--options=no-supervise");
        }
        command.args(&self.args);
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        without_system_log(&mut command);
        command
    }

    /// Replaces or adds an argument of the next mount.
    pub(crate) fn set_arg(&mut self, name: &str, value: &str) {
        match self.args.iter().position(|a| a == name) {
            Some(at) => self.args[at + 1] = value.into(),
            None => self.args.extend([name.into(), value.into()]),
        }
    }

    /// Takes an argument and its value from the next mount.
    pub(crate) fn unset_arg(&mut self, name: &str) {
        if let Some(at) = self.args.iter().position(|a| a == name) {
            self.args.drain(at..at + 2);
        }
    }

    /// Sets a variable in the environment of the next daemon.
    pub(crate) fn set_env(&mut self, name: &str, value: &str) {
        self.unset_env(name);
        self.env.push((name.to_owned(), value.to_owned()));
    }

    /// Takes it away again.
    pub(crate) fn unset_env(&mut self, name: &str) {
        self.env.retain(|(known, _)| known != name);
    }

    /// The daemon that serves now.
    #[track_caller]
    pub(crate) fn pid(&self) -> Pid {
        let main = self.main.expect("mounted");
        if main.is_supervisor { self.find_process(is_handed) } else { main.pid }
    }

    /// The number in a line such as `VmRSS:` of the daemon's status in /proc. Sizes are in KiB.
    #[track_caller]
    pub(crate) fn process_status(&self, name: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid().as_raw_nonzero())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.split_whitespace().next().unwrap().parse().unwrap()
    }

    /// The supervisor, or the daemon of a mount that has none.
    pub(crate) fn main_pid(&self) -> Pid {
        self.main.expect("mounted").pid
    }

    /// The one live process of a kind that has the store in its arguments.
    #[track_caller]
    fn find_process(&self, is_of_kind: fn(Pid) -> bool) -> Pid {
        let mut found = Vec::new();
        wait_until(Duration::from_secs(30), || {
            found = processes_of(&self.store);
            found.retain(|pid| is_of_kind(*pid));
            found.len() == 1
        });
        assert_eq!(found.len(), 1, "processes of {}: {found:?}", self.store.display());
        found[0]
    }

    /// Whether the kernel has a mount there.
    pub(crate) fn is_mounted(&self) -> bool {
        let table = fs::read("/proc/self/mountinfo").unwrap();
        table
            .split(|b| *b == b'\n')
            .any(|line| line.split(|b| *b == b' ').nth(4) == Some(self.mnt.as_os_str().as_bytes()))
    }

    /// `fencefs umount`, and waits until the daemon has let go of the store.
    #[track_caller]
    pub(crate) fn umount(&mut self) {
        fencefs([OsStr::new("umount"), self.mnt.as_os_str()]).ok();
        assert!(!self.is_mounted(), "umount returned 0 and the mount is still there");
        self.wait_for_exit();
    }

    /// Waits until the daemon and its supervisor are gone.
    #[track_caller]
    pub(crate) fn wait_for_exit(&mut self) {
        wait_for_end(self.main_pid());
        self.main = None;
    }

    /// A clean unmount and a new mount.
    #[track_caller]
    pub(crate) fn remount(&mut self) {
        self.umount();
        self.mount();
    }

    /// SIGKILL for the daemon and its supervisor, nothing more: the dead mount stays for the next mount to clear.
    #[track_caller]
    pub(crate) fn kill(&mut self) {
        let (main, daemon) = (self.main_pid(), self.pid());
        if main != daemon {
            // Stopped first, so that neither of the two sees the other die.
            kill_process(main, Signal::STOP).unwrap();
            kill_process(daemon, Signal::KILL).unwrap();
        }
        kill_process(main, Signal::KILL).unwrap();
        wait_for_end(daemon);
        self.wait_for_exit();
        // What the next start counts is then what there is.
        self.write_out();
    }

    /// SIGKILL and a new mount, which must clear the dead one by itself.
    #[track_caller]
    pub(crate) fn crash(&mut self) {
        self.kill();
        self.mount();
    }

    /// Waits until the daemon has handled all releases and published all deferred files, and has ended its
    /// background eviction, its emptying of the trash and its invalidations. Shells and peers have `at_rest`.
    #[track_caller]
    pub(crate) fn wait_for_rest(&self) {
        match rustix::fs::getxattr(&self.mnt, "user.fencefs.at_rest", &mut [0_u8; 0][..]) {
            Ok(_) => {}
            // A program without fail points cannot tell, and neither can 0.5.0. It gets two of the keeper's rounds.
            Err(rustix::io::Errno::NODATA) => std::thread::sleep(Duration::from_secs(2)),
            Err(e) => panic!("the mount did not come to rest: {e}: {}", self.status()),
        }
    }

    /// The status object.
    #[track_caller]
    pub(crate) fn status(&self) -> Value {
        serde_json::from_slice(&fs::read(self.mnt.join(".fencefs/status")).unwrap()).unwrap()
    }

    /// One number of the status object.
    #[track_caller]
    pub(crate) fn status_number(&self, name: &str) -> u64 {
        self.status()[name].as_u64().unwrap_or_else(|| panic!("status has no number {name}"))
    }

    /// How many values the daemon has published.
    pub(crate) fn publications(&self) -> u64 {
        let metrics = fs::read_to_string(self.mnt.join(".fencefs/metrics")).unwrap();
        let count = metrics.lines().find_map(|line| line.strip_prefix("fencefs_publications_total "));
        count.unwrap().parse().unwrap()
    }

    /// Whether the kernel can invalidate all entries at once. If not, reports the test as skipped.
    #[cfg(feature = "failpoints")]
    pub(crate) fn kernel_has_epochs(&self) -> bool {
        let lacks = self.status()["kernel_lacks"].as_array().unwrap().contains(&"epoch".into());
        if lacks {
            eprintln!("skipped: invalidating all entries at once needs Linux 6.16");
        }
        !lacks
    }

    /// Writes one command to a control file: the errno of write(2), and the reply.
    #[track_caller]
    pub(crate) fn control(&self, line: &str) -> (Result<(), i32>, Value) {
        let mut file =
            OpenOptions::new().read(true).write(true).open(self.mnt.join(".fencefs/control")).unwrap();
        let result = file.write_all(format!("{line}\n").as_bytes()).map_err(|e| e.raw_os_error().unwrap());
        let mut reply = vec![0; 1 << 20];
        let length = file.read(&mut reply).unwrap();
        let text = std::str::from_utf8(&reply[..length]).unwrap();
        (result, serde_json::from_str(text.lines().next().unwrap_or_default()).unwrap_or(Value::Null))
    }

    /// Writes a command that the daemon may not live to answer: whether write(2) returned.
    #[cfg(feature = "failpoints")]
    pub(crate) fn control_if_it_lives(&self, line: &str) -> bool {
        let control = OpenOptions::new().write(true).open(self.mnt.join(".fencefs/control"));
        control.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes())).is_ok()
    }

    /// Another process that sees this mount.
    pub(crate) fn peer(&self) -> Peer {
        Peer::start([&self.keys(), &self.mnt, &self.scratch])
    }

    /// The status at rest, without the tenants' traffic.
    #[track_caller]
    pub(crate) fn holdings(&self) -> Value {
        self.wait_for_rest();
        let mut status = self.status();
        status["tenants"].as_array_mut().unwrap().iter_mut().for_each(drop_traffic);
        status
    }

    /// Runs a python3 script with the same names in its environment.
    #[track_caller]
    pub(crate) fn python(&self, script: &str) -> Output {
        let output = run(self.with_names(Command::new(python3()).args(["-c", script])));
        // Python exits with 0 after an exception in a thread.
        let has_ignored = output.stderr.contains("Exception in thread");
        assert!(!has_ignored || !output.status.success(), "the script ignored a failure: {output:?}");
        output
    }

    /// Gives a command the names that scripts have.
    pub(crate) fn with_names<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.env("M", self.keys()).env("R", &self.mnt).env("W", &self.scratch).env("S", &self.store)
    }

    /// Has the filesystem of the store write everything out: while ext4 does, a file may have no blocks for a moment.
    pub(crate) fn write_out(&self) {
        rustix::fs::syncfs(File::open(&self.store).unwrap()).unwrap();
    }

    /// Before used bytes are compared with the disk. The filesystem may give a file a block for its map, or take it
    /// back, when it writes the file out; the store counts that when the key is next looked at.
    pub(crate) fn settle_blocks(&self) {
        self.write_out();
        let mut todo = vec![self.mnt.clone()];
        while let Some(dir) = todo.pop() {
            for path in fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()) {
                let no_cache = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_FORCE_SYNC;
                // A key may be evicted meanwhile.
                let Ok(seen) = statx(CWD, &path, no_cache, StatxFlags::BASIC_STATS) else { continue };
                if FileType::from_raw_mode(seen.stx_mode.into()).is_dir() {
                    todo.push(path);
                }
            }
        }
    }

    /// The record files in the store, with their allocated bytes.
    pub(crate) fn records(&self) -> Vec<(PathBuf, u64)> {
        self.write_out();
        let mut found = Vec::new();
        let mut todo = vec![self.store.join("data/t")];
        while let Some(dir) = todo.pop() {
            for entry in fs::read_dir(&dir).unwrap().map(Result::unwrap) {
                let meta = entry.metadata().unwrap();
                if meta.is_dir() {
                    todo.push(entry.path());
                } else {
                    found.push((entry.path(), meta.blocks() * 512));
                }
            }
        }
        found
    }

    /// The record file of a plain key, as the key's own attribute names it.
    #[track_caller]
    pub(crate) fn record_of(&self, name: impl AsRef<OsStr>) -> PathBuf {
        let mut path = vec![0; 4096];
        let length = rustix::fs::getxattr(self.key(name), "user.fencefs.path", &mut path[..]).unwrap();
        self.store.join(OsStr::from_bytes(&path[..length]))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // A dead mount may lie below a live one.
        for _ in 0..4 {
            if self.is_mounted()
                && let Err(e) = unmount(&self.mnt, UnmountFlags::DETACH)
            {
                eprintln!("cannot detach {}: {e}", self.mnt.display());
            }
        }
        if !wait_until(Duration::from_secs(5), || processes_of(&self.store).is_empty()) {
            for pid in processes_of(&self.store) {
                eprintln!("daemon {pid:?} outlived its mount: {:?}", kill_process(pid, Signal::KILL));
            }
        }
        if !self.is_mounted() {
            shipped::unseal(&self.mnt);
        } else if let Some(root) = self.root.take() {
            eprintln!("left behind, still mounted: {}", root.keep().display());
        }
    }
}

/// Whether a process exists and is no zombie.
pub(crate) fn is_alive(pid: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).unwrap_or_default();
    stat.rsplit(')')
        .next()
        .and_then(|rest| rest.trim_start().chars().next())
        .is_some_and(|state| state != 'Z')
}

/// Waits until a process is gone, with the threads that keep its store locked.
#[track_caller]
pub(crate) fn wait_for_end(pid: Pid) {
    // The main thread is a zombie while others still end.
    let has_threads = || {
        let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).into_iter().flatten();
        let names =
            threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
        names.filter(|name| name.trim_end() != "fencefs-forget").count() > 1
    };
    assert!(wait_until(Duration::from_secs(30), || !is_alive(pid) && !has_threads()), "{pid:?} did not end");
}

fn has_argument(pid: Pid, matches: impl Fn(&[u8]) -> bool) -> bool {
    let line = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
    line.split(|b| *b == 0).any(matches)
}

/// Whether a daemon was handed its connection by a supervisor.
fn is_handed(pid: Pid) -> bool {
    has_argument(pid, |arg| arg.starts_with(b"--handed="))
}

/// Whether a thread of a daemon stands in the kernel to have an entry forgotten, for a directory that some program holds.
#[cfg(feature = "failpoints")]
pub(crate) fn is_held_in_the_kernel(daemon: Pid) -> bool {
    let threads = fs::read_dir(format!("/proc/{}/task", daemon.as_raw_nonzero())).unwrap();
    threads.filter_map(Result::ok).any(|thread| {
        let stack = fs::read_to_string(thread.path().join("stack")).unwrap_or_default();
        stack.contains("fuse_reverse_inval_entry")
    })
}

/// What the scheduler has counted of a thread.
pub(crate) struct Scheduled {
    pub(crate) ran_ns: u64,
    /// How often it went to sleep.
    pub(crate) sleeps: u64,
}

/// The threads of a process, by their numbers.
pub(crate) fn scheduled(pid: Pid) -> std::collections::HashMap<std::ffi::OsString, Scheduled> {
    let read = |thread: fs::DirEntry| {
        let [times, status] =
            ["schedstat", "status"].map(|file| fs::read_to_string(thread.path().join(file)).ok());
        let ran_ns = times?.split(' ').next()?.parse().ok()?;
        let sleeps = status?
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?
            .trim()
            .parse()
            .ok()?;
        Some((thread.file_name(), Scheduled { ran_ns, sleeps }))
    };
    fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).unwrap().flatten().filter_map(read).collect()
}

/// Live `fencefs` processes that have the path as an argument.
pub(crate) fn processes_of(store: &Path) -> Vec<Pid> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").unwrap().filter_map(Result::ok) {
        let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse().ok()).and_then(Pid::from_raw)
        else {
            continue;
        };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let mut args = line.split(|b| *b == 0);
        let ours = args.next().is_some_and(|a| a.ends_with(b"fencefs"));
        if ours && args.any(|a| a == store.as_os_str().as_bytes()) && is_alive(pid) {
            found.push(pid);
        }
    }
    found
}

/// Removes from a tenant's status the counters that reading changes and a start resets.
pub(crate) fn drop_traffic(tenant: &mut Value) {
    let is_traffic = |name: &str| {
        ["hits", "misses", "read_bytes", "written_bytes", "eviction_age_seconds"].contains(&name)
            || name.starts_with("evicted_")
    };
    tenant.as_object_mut().unwrap().retain(|name, _| !is_traffic(name));
}
