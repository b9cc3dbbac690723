//! Another process, led step by step: a python3 that runs one line at a time and answers each.
//!
//! What two processes do to each other is then a straight list of steps, without a sleep in it: a step is over
//! before the next one begins. In a step `M` is the directory of plain keys, `R` the mount, `W` a scratch directory.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use serde_json::Value;

const STEP_TIMEOUT: Duration = Duration::from_secs(180);

/// The modules that take most of a peer's start.
const SLOW_IMPORTS: &str = "import hashlib, shutil, signal, site, subprocess, tempfile; site.main()";

const INTERPRETER: &str = r#"
import errno, fcntl, functools, json, mmap, os, stat, sys, threading, time
M, R, W = sys.argv[1:4]
def read(path):
    with open(path, 'rb') as f: return f.read()
def write(path, data):
    with open(path, 'wb') as f: f.write(data)
def at_rest():
    try: os.getxattr(R, 'user.fencefs.at_rest')
    except OSError as e:
        if e.errno != errno.ENODATA: raise
        time.sleep(2)
def becomes(uid, groups=()):
    os.setgroups(groups); os.setgid(uid); os.setuid(uid)
failed_threads = []
threading.excepthook = lambda failure: failed_threads.append(repr(failure.exc_value))
@functools.lru_cache(4096)
def compiled_step(line):
    try: return compile(json.loads(line), 'step', 'eval')
    except SyntaxError: return compile(json.loads(line), 'step', 'exec')
for line in sys.stdin:
    try:
        result = eval(compiled_step(line), globals())
        if isinstance(result, bytes): result = result.decode('latin-1')
        answer = {'ok': result}
    except OSError as e: answer = {'errno': errno.errorcode.get(e.errno, str(e)), 'text': repr(e)}
    except BaseException as e: answer = {'exception': repr(e)}
    if failed_threads: answer = {'exception': f'in a thread: {failed_threads}'}
    sys.stdout.write(json.dumps(answer) + '\n')
"#;

/// The interpreter itself: what `PATH` finds may be a script that looks for it, for most of a second.
pub(crate) fn python3() -> &'static Path {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    FOUND.get_or_init(|| {
        let told = Command::new("python3").args(["-c", "import sys; print(sys.executable)"]).output();
        PathBuf::from(OsStr::from_bytes(
            told.expect("python3 is needed for these tests").stdout.trim_ascii_end(),
        ))
    })
}

/// A python3 that waits for its next step.
pub(crate) struct Peer {
    child: Child,
    stdin: Option<ChildStdin>,
    answers: Receiver<String>,
}

impl Peer {
    /// Starts one, with what `M`, `R` and `W` are to it.
    pub(crate) fn start(directories: [&Path; 3]) -> Peer {
        Peer::with_imports(SLOW_IMPORTS, directories)
    }

    /// The same without the slow imports, for a test that starts many peers.
    pub(crate) fn start_bare(directories: [&Path; 3]) -> Peer {
        Peer::with_imports("", directories)
    }

    fn with_imports(imports: &str, directories: [&Path; 3]) -> Peer {
        let mut child = Command::new(python3())
            .args(["-uS", "-c", &format!("{imports}{INTERPRETER}")])
            .args(directories)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 is needed for these tests");
        let stdin = child.stdin.take();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (send, answers) = channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| send.send(line)));
        Peer { child, stdin, answers }
    }

    /// Begins a step without waiting for its end; `finish` waits.
    pub(crate) fn begin(&mut self, source: &str) {
        let mut line = serde_json::to_vec(source).unwrap();
        line.push(b'\n');
        self.stdin.as_mut().expect("not killed").write_all(&line).expect("the peer takes a step");
    }

    /// The answer to the step that `begin` began.
    pub(crate) fn finish(&mut self) -> Value {
        match self.answers.recv_timeout(STEP_TIMEOUT) {
            Ok(answer) => serde_json::from_str(&answer).unwrap(),
            Err(e) => {
                self.kill();
                panic!("the peer gave no answer: {e}")
            }
        }
    }

    /// Its process.
    #[cfg(feature = "failpoints")]
    pub(crate) fn pid(&self) -> rustix::process::Pid {
        rustix::process::Pid::from_child(&self.child)
    }

    fn step(&mut self, source: &str) -> Value {
        self.begin(source);
        self.finish()
    }

    /// Runs a step that must work and gives its value.
    #[track_caller]
    pub(crate) fn run(&mut self, source: &str) -> Value {
        let answer = self.step(source);
        match answer.get("ok") {
            Some(value) => value.clone(),
            None => panic!("`{source}` failed: {answer}"),
        }
    }

    /// Runs a step whose value is text or bytes (as latin-1).
    #[track_caller]
    pub(crate) fn text(&mut self, source: &str) -> String {
        self.run(source).as_str().unwrap_or_else(|| panic!("`{source}` gave no text")).to_owned()
    }

    /// Runs a step whose value is a number.
    #[track_caller]
    pub(crate) fn int(&mut self, source: &str) -> i64 {
        self.run(source).as_i64().unwrap_or_else(|| panic!("`{source}` gave no number"))
    }

    /// Runs a step that must fail with an errno, and gives its name.
    #[track_caller]
    pub(crate) fn error(&mut self, source: &str) -> String {
        let answer = self.step(source);
        match answer.get("errno").and_then(Value::as_str) {
            Some(name) => name.to_owned(),
            None => panic!("`{source}` should have failed with an errno: {answer}"),
        }
    }

    /// `ok`, or the name of the errno, for steps that may go either way.
    #[track_caller]
    pub(crate) fn outcome(&mut self, source: &str) -> String {
        let answer = self.step(source);
        match answer.get("errno").and_then(Value::as_str) {
            Some(name) => name.to_owned(),
            None if answer.get("ok").is_some() => "ok".to_owned(),
            None => panic!("`{source}` raised: {answer}"),
        }
    }

    /// SIGKILL, and waits until the process is gone.
    pub(crate) fn kill(&mut self) {
        // The signal comes first: at the end of its input the peer exits normally, which publishes its open files.
        self.child.kill().expect("the peer is ours");
        self.stdin = None;
        self.child.wait().expect("the peer is ours");
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        if let Err(e) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("a peer could not be ended: {e}");
        }
    }
}
