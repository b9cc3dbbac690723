//! The same programs on a mount and on a plain directory beside it, step by step, by several processes and users.
//!
//! A program is a row of steps: one of three processes opens, writes, reads, syncs or closes a file, or does something by its
//! path. Both places get each step, and their answers are compared. They may differ only in what docs/semantics.md promises:
//! a value that is being written is not there yet for others, who see the old one or nothing. What differs otherwise is a fault, and
//! the program is cut down to the steps that show it.
//!
//! `FENCEFS_TEST_SEED` picks other programs (1), `FENCEFS_TEST_PROGRAMS` sets how many there are (200).

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;

use crate::harness::{Mount, each, each_with};
use crate::machine::can_see_kills;
use crate::peer::Peer;
use crate::storm::{Random, number_from};

/// Users and their groups: two who share a group, and root.
const USERS: [(u32, &str); 3] = [(1502, "[1600]"), (1503, "[1600]"), (0, "[]")];
const ROOT: usize = 2;
const NAMES: [&str; 2] = ["a", "b"];
/// Modes of the directory that they share.
const DIRECTORIES: [&str; 4] = ["0o777", "0o1777", "0o2775", CLOSED];
/// Only its owner and root make names in this one.
const CLOSED: &str = "0o755";
const MOST_STEPS: u64 = 12;
const PROGRAMS: u64 = 200;
/// Kinds of faults after which a run has said enough.
const MOST_FAULTS: usize = 12;

/// What each process knows: `do` runs one step in a directory, and answers with its result or the errno.
const PRELUDE: &str = r#"
import struct
S = {}
def value(n): return (b'%08d' % n) * (1 + n % 1500)
def name_of(data):
    if not data: return 'empty'
    n = data[:8]
    return n.decode() if n.isdigit() and data == value(int(n)) else 'torn'
def do(side, what, *args):
    try: return [what(side, {'mount': M, 'plain': W}[side] + '/shared/', *args)]
    except OSError as e: return errno.errorcode[e.errno]
def spoils(side, d, what, *args):
    if side == 'mount': what(side, d, *args)
def both(what, *args): return [do('mount', what, *args), do('plain', what, *args)]
def opens(side, d, name, flags, mode):
    old = S.pop(side, None)
    if old is not None: os.close(old)
    S[side] = os.open(d + name, flags, mode)
def writes(side, d, n):
    if side in S: os.write(S[side], value(n))
def rewrites(side, d, n):
    if side in S: os.pwrite(S[side], value(n), 0)
def reads_open(side, d):
    if side in S: return name_of(os.pread(S[side], 1 << 20, 0))
def maps(side, d):
    if side in S and (size := os.fstat(S[side]).st_size):
        with mmap.mmap(S[side], size, prot=mmap.PROT_READ) as m: return name_of(m[:])
def edits_map(side, d, n):
    if side in S and os.fstat(S[side]).st_size >= 8:
        with mmap.mmap(S[side], 8) as m: m[:] = b'%08d' % n
def locks(side, d):
    if side in S: fcntl.flock(S[side], fcntl.LOCK_EX | fcntl.LOCK_NB)
def syncs(side, d):
    if side in S: os.fsync(S[side])
def closes(side, d):
    if side in S: os.close(S.pop(side))
def makes(side, d, name, n, mode):
    fd = os.open(d + name, os.O_WRONLY | os.O_CREAT, mode); os.write(fd, value(n)); os.close(fd)
def reads(side, d, name): return name_of(read(d + name))
def stats(side, d, name):
    s = os.stat(d + name)
    return [oct(s.st_mode), s.st_uid, s.st_gid]
def lists(side, d): return sorted(os.listdir(d))
def attributes(path): return {name: os.getxattr(path, name).hex() for name in os.listxattr(path)}
def sees(side, d): return {k: [reads(side, d, k), stats(side, d, k), attributes(d + k)] for k in lists(side, d)}
def unlinks(side, d, name): os.unlink(d + name)
def renames(side, d, name, to): os.rename(d + name, d + to)
def chmods(side, d, name, mode): os.chmod(d + name, mode)
def chowns(side, d, name, gid): os.chown(d + name, -1, gid)
def times(side, d, name): os.utime(d + name, (7, 7))
def cuts(side, d, name): os.truncate(d + name, 0)
def marks(side, d, name, n): os.setxattr(d + name, 'user.mark', b'%d' % n)
def marked(side, d, name): return os.getxattr(d + name, 'user.mark').decode()
def guards(side, d, name, uid, perm):
    u = 0xffffffff
    entries = [(1, 6, u), (2, perm, uid), (4, 4, u), (16, 6, u), (32, 4, u)]
    os.setxattr(d + name, 'system.posix_acl_access', struct.pack('<I', 2) + b''.join(struct.pack('<HHI', *e) for e in entries))
"#;

/// Empties both directories, and gives them a mode.
const FRESH: &str = r#"
def fresh(mode):
    for d in (M + '/shared', W + '/shared'):
        if not os.path.exists(d): os.mkdir(d); os.chown(d, 1502, 1600)
        for name in os.listdir(d): os.unlink(f'{d}/{name}')
        if stat.S_IMODE(os.stat(d).st_mode) != mode: os.chmod(d, mode)
"#;

/// What each process does when all go at once: everything but take keys away, on keys that are always there; or, in a store that evicts
/// them, mostly what caches do. Each also has a key that it alone writes, and says of it which version is there. The answer is what must
/// not happen, and how often it did.
const AT_ONCE: &str = r#"
import collections, random
def at_once(me, seed, rounds, keys, evicts):
    r, wrong, d = random.Random(seed * 100 + me), collections.Counter(), M + '/shared/'
    with open(W + '/there', 'r+b') as f: there = memoryview(mmap.mmap(f.fileno(), 0)).cast('Q')
    seen = [0] * len(there)
    def reads_it(k):
        got = name_of(read(k))
        if not got.isdigit(): wrong['a reader saw a value that is ' + got] += 1
        return got
    def overwrites(k, how, n=None):
        with open(k, how) as f: f.write(value(r.randrange(9999) if n is None else n))
    def replaces(k, n=None):
        # Caches write a batch under names that never were, and then rename it. The store waits two seconds for that.
        batch = [k] + [d + r.choice(keys) for _ in range(r.choice([0, 0, 0, 5]) if evicts else 0)]
        batch, begin = {d + 'own-%d' % r.getrandbits(64): key for key in batch}, time.monotonic()
        for own in batch: overwrites(own, 'wb', n)
        for own, key in batch.items():
            try: os.rename(own, key)
            except FileNotFoundError:
                if not evicts or time.monotonic() < begin + 1: raise
                overwrites(key, 'wb', n)
    def edits(k): os.close(os.open(k, r.choice([os.O_RDWR, os.O_WRONLY, os.O_RDWR | (0 if evicts else os.O_CREAT)])))
    def sizes(k):
        if os.stat(k).st_size == 0: wrong['a size was 0'] += 1
    def goes_on(_):
        n = there[me] + 1
        r.choice([replaces, lambda k, n: overwrites(k, 'wb', n), lambda k, n: overwrites(k, 'w+b', n)])(d + 'of-%d' % me, n)
        there[me] = n
    def follows(_):
        who = r.randrange(len(there))
        least, got = max(there[who], seen[who]), reads_it(d + 'of-%d' % who)
        if got.isdigit():
            seen[who] = int(got)
            if int(got) < least: wrong['a reader saw a value older than one that was there'] += 1
    what = {
        'read': reads_it, 'stat': sizes, 'replace': replaces, 'open to edit': edits, 'write the next version': goes_on, 'follow': follows,
        'overwrite (w)': lambda k: overwrites(k, 'wb'), 'overwrite (w+)': lambda k: overwrites(k, 'w+b'),
        'chmod': lambda k: os.chmod(k, r.choice([0o644, 0o666])), 'utime': lambda k: os.utime(k),
        'setxattr': lambda k: os.setxattr(k, 'user.mark', b'1'), 'list': lambda k: os.listdir(d),
    }
    makes = ['replace', 'write the next version', 'overwrite (w)', 'overwrite (w+)', 'list']
    for _ in range(rounds):
        does = r.choice([*what, 'read', 'read'] + ['replace'] * (20 if evicts else 0))
        try: what[does](d + r.choice(keys))
        except OSError as e:
            # Who needs a key that was there may have to miss it; who makes one, never.
            if not evicts or e.errno != errno.ENOENT or does in makes: wrong[does + ': ' + errno.errorcode[e.errno]] += 1
    return wrong
"#;

/// One call of one process.
#[derive(Clone)]
pub(crate) struct Step {
    pub(crate) who: usize,
    pub(crate) call: String,
    pub(crate) does: Does,
}

/// What a step is about, for the judge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Does {
    /// Begins a value that is new, or replaces all of the old one.
    Begin(usize),
    /// Opens a file that may be another's unfinished value.
    Open(usize),
    /// Ends what this process has open.
    End,
    /// Anything else through what is open, or where nothing is.
    Use,
    /// Reads a value by its path.
    Read(usize),
    /// Looks at a key without its content.
    Look(usize),
    /// Changes a key by its path.
    Change(usize),
    /// Changes names.
    Names,
    /// Is killed.
    Die,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user {}: {}", USERS[self.who].0, self.call)
    }
}

const OPENS: [(&str, bool); 7] = [
    ("os.O_WRONLY | os.O_CREAT | os.O_TRUNC", true),
    ("os.O_RDWR | os.O_CREAT | os.O_TRUNC", true),
    ("os.O_WRONLY | os.O_CREAT | os.O_EXCL", true),
    ("os.O_WRONLY | os.O_CREAT | os.O_APPEND", false),
    ("os.O_RDWR | os.O_CREAT", false),
    ("os.O_RDWR", false),
    ("os.O_RDONLY", false),
];

const MODES: [&str; 5] = ["0o600", "0o640", "0o644", "0o666", "0o604"];

/// A program. Half of them begin with a key; at the end everybody closes what he has open, and root looks at all that there is.
fn program(random: &mut Random) -> Vec<Step> {
    let mut has_open = [false; USERS.len()];
    let mut steps = Vec::new();
    if random.below(2) == 0 {
        let who = random.below(USERS.len() as u64) as usize;
        let call = format!("makes, '{}', {}, {}", NAMES[0], random.below(9999), random.pick(&MODES));
        steps.push(Step { who, call, does: Does::Use });
    }
    steps.extend((0..2 + random.below(MOST_STEPS - 1)).map(|_| step(random, &mut has_open)));
    let ends = (0..USERS.len()).map(|who| ("closes", Does::End, who));
    let all = ends.chain([("sees", Does::Names, ROOT)]);
    steps.extend(all.map(|(call, does, who)| Step { who, call: call.to_owned(), does }));
    steps
}

fn step(random: &mut Random, has_open: &mut [bool; USERS.len()]) -> Step {
    let who = random.below(USERS.len() as u64) as usize;
    // Mostly one of them: what two do to each other begins with the same name.
    let at = usize::from(random.below(4) == 0);
    let (name, other) = (NAMES[at], NAMES[1 - at]);
    let n = random.below(9999);
    // A death matters most to those who have a file open as well.
    let lives = if has_open.iter().filter(|open| **open).count() > 1 { 4 } else { 20 };
    let (call, does) = match random.below(27) {
        _ if has_open[who] && random.below(lives) == 0 => {
            has_open[who] = false;
            ("dies".to_owned(), Does::Die)
        }
        0..=6 => {
            let (flags, begins) = *random.pick(&OPENS);
            let mode = *random.pick(&MODES);
            let does = if begins { Does::Begin(at) } else { Does::Open(at) };
            has_open[who] = true;
            (format!("opens, '{name}', {flags}, {mode}"), does)
        }
        7..=9 => (format!("writes, {n}"), Does::Use),
        10..=12 => {
            has_open[who] = false;
            ("closes".to_owned(), Does::End)
        }
        13 => ("reads_open".to_owned(), Does::Use),
        14 => ("syncs".to_owned(), Does::Use),
        24 => ("maps".to_owned(), Does::Use),
        25 => (format!("edits_map, {n}"), Does::Use),
        26 => ("locks".to_owned(), Does::Use),
        15 | 16 => (format!("reads, '{name}'"), Does::Read(at)),
        17 => (format!("stats, '{name}'"), Does::Look(at)),
        18 => ("lists".to_owned(), Does::Names),
        19 => (format!("unlinks, '{name}'"), Does::Names),
        20 => (format!("renames, '{name}', '{other}'"), Does::Names),
        21 => {
            let mode = *random.pick(&MODES);
            (format!("chmods, '{name}', {mode}"), Does::Change(at))
        }
        22 => {
            let uid = random.pick(&USERS).0;
            (format!("guards, '{name}', {uid}, {}", random.pick(&[0, 4, 6])), Does::Change(at))
        }
        _ => {
            let call = match random.below(4) {
                0 => format!("times, '{name}'"),
                1 => format!("marks, '{name}', {n}"),
                2 => format!("cuts, '{name}'"),
                _ => format!("chowns, '{name}', 1600"),
            };
            (call, Does::Change(at))
        }
    };
    Step { who, call, does }
}

/// The processes, and where they work.
pub(crate) struct Stage<'a> {
    mount: &'a Mount,
    peers: Vec<Peer>,
    root: Peer,
    /// What a killed process was writing is given up a moment after its end.
    has_killed: bool,
    /// The tenant is plain, so no answer may differ.
    is_plain: bool,
}

/// What a program came to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Both places said the same, or what may differ did.
    Well,
    /// They differed at this step.
    Fault(usize, String),
}

/// A process of one of the users.
fn start(mount: &Mount, (uid, groups): (u32, &str)) -> Peer {
    let mut peer = Peer::start_bare([&mount.keys(), &mount.mnt, &mount.scratch]);
    peer.run(PRELUDE);
    peer.run(&format!("os.umask(0); becomes({uid}, {groups})"));
    peer
}

impl<'a> Stage<'a> {
    pub(crate) fn new(mount: &'a Mount) -> Self {
        mount.shell("chmod 755 $M $R $W $W/..").ok();
        let mut root = start(mount, USERS[ROOT]);
        root.run(FRESH);
        let is_plain = mount.shell("getfattr --only-values -n user.fencefs.writes $M").ok() == "plain";
        Stage { mount, peers: USERS.map(|user| start(mount, user)).into(), root, has_killed: false, is_plain }
    }

    /// Kills a process while it has a file open, and starts another in its place.
    fn kills(&mut self, who: usize) {
        self.peers[who].kill();
        self.peers[who] = start(self.mount, USERS[who]);
        self.has_killed = true;
    }

    /// Both directories empty, with nothing open.
    fn begins(&mut self, directory: &str) {
        for peer in &mut self.peers {
            peer.begin("both(closes)");
        }
        for peer in &mut self.peers {
            assert!(peer.finish().get("ok").is_some());
        }
        if std::mem::take(&mut self.has_killed) {
            self.mount.wait_for_rest();
        }
        self.root.run(&format!("fresh({directory})"));
    }

    /// What is left on the mount and on the plain directory once all has been done, whatever was said meanwhile.
    pub(crate) fn leaves(&mut self, directory: &str, calls: &[(usize, String)]) -> (Value, Value) {
        self.begins(directory);
        for (who, call) in calls {
            self.peers[*who].run(&format!("both({call})"));
        }
        let left = self.root.run("both(sees)");
        (left[0].clone(), left[1].clone())
    }

    pub(crate) fn plays(&mut self, directory: &str, program: &[Step]) -> End {
        self.begins(directory);
        // Of each process: which name the unfinished value has that it writes. One that is edited in place is finished.
        let mut writes: [Option<usize>; USERS.len()] = [None; USERS.len()];
        // What stood under each name when somebody began to write there.
        let mut old = [Value::Null, Value::Null];
        for (at, step) in program.iter().enumerate() {
            if let Does::Begin(name) | Does::Open(name) = step.does
                && !writes.contains(&Some(name))
            {
                old[name] = self.root.run(&format!("do('mount', reads, '{}')", NAMES[name]));
            }
            if step.does == Does::Die {
                self.kills(step.who);
                // What it was making alone is gone; what others have open as well stays, and so does what it edited.
                if let Some(name) = writes[step.who].take()
                    && !writes.contains(&Some(name))
                {
                    return End::Well;
                }
                continue;
            }
            let said = self.peers[step.who].run(&format!("both({})", step.call));
            let (mount, plain) = (&said[0], &said[1]);
            let unfinished = |name: usize| writes.contains(&Some(name));
            let is_about = match step.does {
                Does::Begin(n) | Does::Open(n) | Does::Read(n) | Does::Look(n) | Does::Change(n) => {
                    unfinished(n)
                }
                // Only a replacement has another file than the old one.
                Does::Use => writes.iter().flatten().any(|name| old[*name].is_array()),
                Does::End | Does::Names | Does::Die => writes.iter().any(Option::is_some),
            };
            if mount != plain {
                let is_old = matches!(step.does, Does::Read(name) if old[name] == *mount);
                if !is_about || !(is_old || may_differ(step.does, directory, mount, plain)) {
                    return End::Fault(at, format!("{mount} on the mount, {plain} on a plain directory"));
                }
                // Some of what differs leaves both places as they were.
                if !matches!(step.does, Does::Read(_) | Does::Look(_)) {
                    return End::Well;
                }
            }
            match step.does {
                _ if self.is_plain => {}
                Does::Begin(_) | Does::Open(_) if !plain.is_array() => writes[step.who] = None,
                // Who opens a new file as the one that is there shares it.
                Does::Open(name) if old[name] == "ENOENT" => writes[step.who] = Some(name),
                // Else two who write one value at a time write one file there, and two here.
                Does::Begin(name) | Does::Open(name) if unfinished(name) => return End::Well,
                Does::Begin(name) => writes[step.who] = Some(name),
                // What is edited in place is one file here as well.
                Does::Open(_) | Does::End => writes[step.who] = None,
                Does::Names if is_about => return End::Well,
                _ => {}
            }
        }
        End::Well
    }
}

/// Whether an answer about a key that somebody is writing may be another one than ext4's. What is not published yet is not
/// there for others; whoever may not make names in the directory is told so.
fn may_differ(does: Does, directory: &str, mount: &Value, plain: &Value) -> bool {
    let is_refused = |v: &Value| matches!(v.as_str(), Some("EACCES" | "EPERM"));
    if is_refused(mount) && matches!(does, Does::Begin(_) | Does::Open(_)) {
        return directory == CLOSED;
    }
    // Nobody is let in who would be refused.
    if is_refused(mount) || is_refused(plain) {
        return mount == "ENOENT";
    }
    match does {
        Does::Read(_) => mount == "ENOENT",
        _ => mount == "ENOENT" || mount.is_array(),
    }
}

/// Takes away every step without which the fault is still there.
fn shrink(stage: &mut Stage<'_>, directory: &str, mut program: Vec<Step>) -> (Vec<Step>, String) {
    let End::Fault(last, mut why) = stage.plays(directory, &program) else {
        return (program, "it was not there a second time: a race".to_owned());
    };
    program.truncate(last + 1);
    let mut at = 0;
    while at < program.len() {
        let mut shorter = program.clone();
        shorter.remove(at);
        match stage.plays(directory, &shorter) {
            End::Fault(last, other) => {
                shorter.truncate(last + 1);
                (program, why) = (shorter, other);
            }
            End::Well => at += 1,
        }
    }
    (program, why)
}

/// The judge sees what a mount that is wrong would do: each of these is done to the mount alone.
#[test]
fn planted_faults_are_found() {
    let make = [
        ("opens, 'a', os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644", Does::Begin(0)),
        ("writes, 7", Does::Use),
        ("closes", Does::End),
    ];
    let planted = [
        ("spoils, unlinks, 'a'", ("reads, 'a'", Does::Read(0))),
        ("spoils, cuts, 'a'", ("reads, 'a'", Does::Read(0))),
        ("spoils, chmods, 'a', 0o666", ("stats, 'a'", Does::Look(0))),
        ("spoils, renames, 'a', 'b'", ("lists", Does::Names)),
    ];
    each(|mount| {
        let mut stage = Stage::new(mount);
        for (fault, seen) in planted {
            let steps = make.into_iter().chain([(fault, Does::Use), seen]);
            let program: Vec<Step> =
                steps.map(|(call, does)| Step { who: 0, call: call.to_owned(), does }).collect();
            assert!(matches!(stage.plays("0o777", &program), End::Fault(4, _)), "{fault}");
            assert_eq!(stage.plays("0o777", &program[..3]), End::Well);
        }
    });
}

/// What a program is told on a mount is what ext4 tells, but for what is promised otherwise.
#[test]
fn programs_are_told_what_a_plain_directory_tells() {
    compare_programs("atomic");
}

#[test]
fn programs_in_a_plain_tenant_are_told_it_without_exception() {
    compare_programs("plain");
}

fn compare_programs(writes: &str) {
    if !can_see_kills() {
        return;
    }
    let programs = number_from("FENCEFS_TEST_PROGRAMS", PROGRAMS);
    let seed = number_from("FENCEFS_TEST_SEED", 1);
    eprintln!("FENCEFS_TEST_SEED={seed}");
    each(|mount| {
        mount.shell(&format!("setfattr -n user.fencefs.writes -v {writes} $M")).ok();
        let mut random = Random(seed);
        let mut stage = Stage::new(mount);
        let mut faults = BTreeMap::new();
        for _ in 0..programs {
            let directory = *random.pick(&DIRECTORIES);
            let program = program(&mut random);
            if let End::Fault(..) = stage.plays(directory, &program) {
                let (program, why) = shrink(&mut stage, directory, program);
                // One of each kind is enough.
                let kind: Vec<&str> = program.iter().filter_map(|step| step.call.split(',').next()).collect();
                let last = program.last().map(|step| step.does);
                let kind = format!("{kind:?} {last:?} {why}");
                let steps: Vec<String> = program.iter().map(Step::to_string).collect();
                let told = format!("in a directory of mode {directory}:\n  {}\n  {why}", steps.join("\n  "));
                faults.entry(kind).or_insert(told);
                if faults.len() == MOST_FAULTS {
                    break;
                }
            }
        }
        let faults: Vec<String> = faults.into_values().collect();
        assert!(faults.is_empty(), "{}", faults.join("\n\n"));
    });
}

/// Processes that are at work on the same keys.
const PROCESSES: usize = 4;

/// `keys` are there, each with the value 0; `evicts` says that the store takes some away.
#[track_caller]
fn at_once(mount: &Mount, keys: &str, evicts: &str) {
    std::fs::write(mount.scratch.join("there"), [0; 8 * PROCESSES]).unwrap();
    let mut peers: Vec<Peer> = (0..PROCESSES).map(|_| mount.peer()).collect();
    for (peer, me) in peers.iter_mut().zip(0..) {
        peer.run(PRELUDE);
        peer.run(AT_ONCE);
        peer.run(&format!("write(M + '/shared/of-{me}', value(0))"));
    }
    let seed = number_from("FENCEFS_TEST_SEED", 1);
    for seed in seed..seed + number_from("FENCEFS_TEST_PROGRAMS", PROGRAMS).div_ceil(PROGRAMS) {
        for (peer, me) in peers.iter_mut().zip(0..) {
            peer.begin(&format!("at_once({me}, {seed}, 300 if {evicts} else 700, {keys}, {evicts})"));
        }
        let said: Vec<Value> = peers.iter_mut().map(|peer| peer.finish()["ok"].take()).collect();
        assert!(
            said.iter().all(|wrong| *wrong == serde_json::json!({})),
            "FENCEFS_TEST_SEED={seed}: {said:#?}"
        );
    }
}

/// Keys that others overwrite, replace and change all the time are always there, always whole, and never older than what was there.
#[test]
fn programs_that_run_at_once_see_whole_values_and_lose_none() {
    each(|mount| {
        mount.shell("mkdir $M/shared; for k in x y z; do printf 00000000 > $M/shared/$k; done").ok();
        at_once(mount, "'xyz'", "False");
    });
}

/// The same in a store that is full of keys in use: one may be missing, but never for who makes it.
#[test]
fn programs_in_a_full_store_lose_nothing_that_they_have_just_made() {
    let fill = "mkdir $M/shared; for k in $(seq 56); do printf 00000000 > $M/shared/$k; done
        for n in 1 2 3 4; do cat $M/shared/* > /dev/null; done";
    each_with(
        |builder| builder.arg("--max-keys=60"),
        |mount| {
            mount.shell(fill).ok();
            at_once(mount, "[str(n) for n in range(1, 57)]", "True");
            assert!(mount.status_number("evicted_keys") > 0);
        },
    );
}
