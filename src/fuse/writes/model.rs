//! (tests) The real state machine, rules and tickets against two small models of the kernel, in every order.
//!
//! [`Closes`] has FLUSH, a late RELEASE, forks and kills. [`Retries`] has cached entries, queued invalidations, eviction and ESTALE.

use stateright::{Checker, Model, Property};

use super::rules::{self, Overwrite, OverwriteVerdict, Relation, Verdict, Via, Visibility};
use super::state::{Action, Content, Event, Flush, InodeUse, Phase, Write};
use super::ticket::{Arrival, Call, Ticket};
use super::{EntryName, Flags};
use crate::os::process::{Process, Program};
use crate::store::NodeId;

const OVERWRITE: Flags = Flags(libc::O_WRONLY | libc::O_TRUNC);
const APPEND: Flags = Flags(libc::O_WRONLY | libc::O_APPEND);

fn name(key: usize) -> EntryName {
    EntryName::new(NodeId(0), [key as u8])
}

/// The names of the properties that some history breaks.
fn broken<M>(model: M) -> Vec<&'static str>
where
    M: Model + Send + Sync + 'static,
    M::State: std::hash::Hash + Send + Sync + Clone + PartialEq + std::fmt::Debug,
    M::Action: Clone + PartialEq + std::fmt::Debug,
{
    let checker = model.checker().spawn_bfs().join();
    let mut broken: Vec<_> = checker.discoveries().into_iter().collect();
    broken.sort_by_key(|(name, _)| *name);
    broken
        .into_iter()
        .inspect(|(name, path)| println!("{name}: {:?}", path.clone().into_actions()))
        .map(|b| b.0)
        .collect()
}

const CREATOR: usize = 0;
const CHILD: usize = 1;
const APPENDER: usize = 2;

/// One new file. Its creator may fork a child, and a third process may open it to append. The kernel passes writes through.
struct Closes {
    flags: Flags,
    /// Falsifies the facts of a FLUSH.
    fault: fn(&mut Flush),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct File {
    write: Write,
    size_bytes: u64,
    /// The descriptors of each process. Creator and child share an open file.
    descriptors: [u8; 3],
    has_started: [bool; 3],
    has_duplicated: bool,
    /// RELEASE requests that the kernel has queued.
    releases: u8,
    /// A process has closed the file normally since it was last killed or written.
    is_vouched_for: bool,
    is_killed: [bool; 3],
    is_unlinked: bool,
    published_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Duplicate,
    Fork,
    Append,
    Write(usize),
    Close(usize),
    Kill(usize, i32),
    Release,
    Unlink,
}

fn process(n: usize) -> Process {
    Process { pid: n as u32 + 1, identity: None }
}

impl File {
    fn content(&self) -> Content {
        Content { size_bytes: self.size_bytes, mtime_nanos: 0 }
    }

    fn step(&mut self, event: Event) {
        match self.write.step(event) {
            Action::Publish => {
                self.published_bytes = Some(self.size_bytes);
                self.write.step(Event::Committed);
            }
            Action::Discard => self.step(Event::Dropped),
            Action::Nothing | Action::Refuse | Action::Finish => {}
        }
    }

    fn close(&mut self, who: usize, signal: Option<i32>, fault: fn(&mut Flush)) {
        // No process here executes anything, and each has renamed itself by the time that it is killed.
        let name = if signal.is_some() { "worker" } else { "python" }.to_owned();
        let program = Some(Program { name, is_fork: who == CHILD, has_file_as_output: false });
        let mut flush =
            Flush { process: process(who), signal, program, content: self.content(), has_failed_call: false };
        fault(&mut flush);
        if self.write.is_staged() {
            self.is_vouched_for = signal.is_none();
        }
        self.step(Event::Flushed(flush));
        self.descriptors[who] -= 1;
        let sharers =
            if who == APPENDER { &self.descriptors[APPENDER..] } else { &self.descriptors[..APPENDER] };
        self.releases += u8::from(sharers.iter().all(|n| *n == 0));
    }

    fn has_ended(&self) -> bool {
        self.descriptors == [0; 3] && self.releases == 0
    }
}

impl Model for Closes {
    type State = File;
    type Action = Step;

    fn init_states(&self) -> Vec<File> {
        let inode = InodeUse::Created { by_key: false };
        vec![File {
            write: Write::new(name(0), inode, process(CREATOR), 1, self.flags),
            size_bytes: 0,
            descriptors: [1, 0, 0],
            has_started: [true, false, false],
            has_duplicated: false,
            releases: 0,
            is_vouched_for: false,
            is_killed: [false; 3],
            is_unlinked: false,
            published_bytes: None,
        }]
    }

    fn actions(&self, file: &File, steps: &mut Vec<Step>) {
        let (creator_holds, is_staged) = (file.descriptors[CREATOR] > 0, file.write.is_staged());
        let mut offer = |is_possible: bool, step| steps.extend(is_possible.then_some(step));
        offer(creator_holds && !file.has_duplicated, Step::Duplicate);
        offer(creator_holds && !file.has_started[CHILD], Step::Fork);
        offer(is_staged && !file.has_started[APPENDER], Step::Append);
        offer(is_staged, Step::Unlink);
        offer(file.releases > 0, Step::Release);
        for who in (0..3).filter(|who| file.descriptors[*who] > 0) {
            offer(file.size_bytes < 2, Step::Write(who));
            for step in [Step::Close(who), Step::Kill(who, libc::SIGKILL), Step::Kill(who, libc::SIGTERM)] {
                offer(true, step);
            }
        }
    }

    fn next_state(&self, file: &File, step: Step) -> Option<File> {
        let mut file = file.clone();
        match step {
            Step::Duplicate => (file.has_duplicated, file.descriptors[CREATOR]) = (true, 2),
            Step::Fork => (file.has_started[CHILD], file.descriptors[CHILD]) = (true, 1),
            Step::Append => {
                assert_eq!(rules::create(APPEND, Relation::Stranger, file.size_bytes == 0), Verdict::Join);
                file.write.step(Event::Joined(process(APPENDER), APPEND));
                (file.has_started[APPENDER], file.descriptors[APPENDER]) = (true, 1);
            }
            Step::Write(_) => {
                file.size_bytes += 1;
                file.is_vouched_for &= !file.write.is_staged();
            }
            Step::Close(who) => file.close(who, None, self.fault),
            Step::Kill(who, signal) => {
                file.is_killed[who] = true;
                (0..file.descriptors[who]).for_each(|_| file.close(who, Some(signal), self.fault));
            }
            Step::Release => {
                file.releases -= 1;
                file.step(Event::Released(file.content()));
            }
            Step::Unlink => {
                file.is_unlinked = true;
                file.step(Event::Dropped);
            }
        }
        Some(file)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no half value", |_, file: &File| {
                file.published_bytes.is_none_or(|bytes| bytes == 0)
                    || file.is_vouched_for
                    || file.has_started[APPENDER]
            }),
            Property::always("an unlink is final", |_, file: &File| {
                !file.is_unlinked || file.published_bytes.is_none()
            }),
            Property::always("nothing stays staged", |_, file: &File| {
                !file.has_ended() || !file.write.is_staged()
            }),
            Property::always("no finished value is lost", |_, file: &File| {
                let is_spared = !file.is_killed[CREATOR] && (!file.is_killed[CHILD] || file.size_bytes == 0);
                file.write.phase != Phase::Discarded
                    || file.is_unlinked
                    || !(is_spared || file.has_started[APPENDER])
            }),
            Property::always("no stranger reads staged data", |_, file: &File| {
                rules::visibility(&file.write, Relation::Stranger, file.size_bytes == 0)
                    != Visibility::Readable
            }),
        ]
    }
}

#[test]
fn in_every_order_of_closes_and_kills_a_value_is_whole_or_absent() {
    for flags in [OVERWRITE, Flags(libc::O_RDWR | libc::O_EXCL)] {
        assert_eq!(broken(Closes { flags, fault: |_| () }), [""; 0]);
    }
}

#[test]
fn planted_faults_of_closes_are_found() {
    let name_proves_exec =
        |flush: &mut Flush| flush.program.iter_mut().for_each(|p| p.has_file_as_output = true);
    assert_eq!(broken(Closes { flags: OVERWRITE, fault: name_proves_exec }), ["no half value"]);
    let every_holder_writes = |flush: &mut Flush| flush.program = None;
    assert_eq!(
        broken(Closes { flags: OVERWRITE, fault: every_holder_writes }),
        ["no finished value is lost"]
    );
}

/// One thread makes two calls on two keys, which other processes read, replace and evict meanwhile.
struct Retries {
    /// The planted fault: a ticket lasts until an open succeeds.
    keeps_tickets: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Mount {
    /// The node of each key. Node `n` belongs to key `n % 2`.
    keys: [Option<u64>; 2],
    /// The kernel's positive entries. Invalidations are late, so they may be outdated.
    entries: [Option<u64>; 2],
    ticket: Option<Ticket>,
    open: Option<Open>,
    calls_left: u8,
    changes_left: u8,
    was_evicted: [bool; 2],
    cut_key: Option<usize>,
    has_seen_estale: bool,
}

/// An open(2) with O_TRUNC that is under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Open {
    key: usize,
    /// Where its path walk has led.
    inode: Option<u64>,
    is_retry: bool,
    is_reserved: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Move {
    /// fstat of an O_PATH descriptor of the first value of key 0.
    Fstat,
    Begin(usize),
    Continue,
    Put(usize),
    Evict(usize),
    Invalidate(usize),
}

impl Retries {
    fn walk(&self, mount: &mut Mount, open: Open) -> Option<Open> {
        let Open { key, is_retry, is_reserved, .. } = open;
        if is_retry || mount.entries[key].is_none() {
            mount.ticket.take_if(|ticket| !ticket.look_up(&name(key)) && !self.keeps_tickets);
            if is_reserved && mount.ticket.take().is_some() {
                return None;
            }
            mount.entries[key] = mount.keys[key];
            mount
                .ticket
                .iter_mut()
                .for_each(|ticket| ticket.end_walk(name(key), mount.keys[key].map(NodeId)));
        }
        mount.entries[key].map(|inode| Open { inode: Some(inode), ..open })
    }

    fn open(&self, mount: &mut Mount, open: Open, inode: u64) -> Option<Open> {
        let (call, id, name) = (Call::Open(OVERWRITE), NodeId(inode), Some(name(open.key)));
        let ticket = mount.ticket.take().filter(|t| self.keeps_tickets || t.covers(call, id, name.as_ref()));
        let arrival = ticket.map_or(Arrival::First, |ticket| ticket.arrival(id));
        let standing = if arrival == Arrival::Found { Some(inode) } else { mount.keys[open.key] };
        let verdict = standing.map_or(OverwriteVerdict::Retry, |old| {
            rules::overwrite(Overwrite {
                flags: OVERWRITE,
                arrival,
                via: Via::Open,
                old_bytes: 4096,
                is_cached: true,
                is_only_read: true,
                is_replaced: old != inode,
                may_reopen: false,
            })
        });
        if !matches!(verdict, OverwriteVerdict::Retry | OverwriteVerdict::RetryToOwnInode) {
            mount.cut_key = Some(open.key);
            return None;
        }
        mount.ticket = Some(Ticket::new(call, id, name));
        mount.has_seen_estale |= open.is_retry;
        let is_reserved = verdict == OverwriteVerdict::RetryToOwnInode;
        (!open.is_retry).then_some(Open { inode: None, is_retry: true, is_reserved, ..open })
    }
}

impl Model for Retries {
    type State = Mount;
    type Action = Move;

    fn init_states(&self) -> Vec<Mount> {
        let keys = [Some(100), Some(101)];
        vec![Mount {
            keys,
            entries: keys,
            ticket: None,
            open: None,
            calls_left: 2,
            changes_left: 3,
            was_evicted: [false; 2],
            cut_key: None,
            has_seen_estale: false,
        }]
    }

    fn actions(&self, mount: &Mount, moves: &mut Vec<Move>) {
        match mount.open {
            Some(_) => moves.push(Move::Continue),
            None if mount.calls_left > 0 => moves.extend([Move::Fstat, Move::Begin(0), Move::Begin(1)]),
            None => return,
        }
        moves.extend([Move::Invalidate(0), Move::Invalidate(1)]);
        if mount.changes_left > 0 {
            moves.extend([Move::Put(0), Move::Put(1), Move::Evict(0), Move::Evict(1)]);
        }
    }

    fn next_state(&self, mount: &Mount, action: Move) -> Option<Mount> {
        let mut mount = mount.clone();
        mount.calls_left -= u8::from(matches!(action, Move::Fstat | Move::Begin(_)));
        mount.changes_left -= u8::from(matches!(action, Move::Put(_) | Move::Evict(_)));
        match action {
            // The kernel does not retry this ESTALE.
            Move::Fstat if mount.keys[0].is_none() => {
                mount.ticket = Some(Ticket::new(Call::Inspect, NodeId(100), Some(name(0))))
            }
            Move::Fstat => {}
            Move::Begin(key) => {
                mount.open = Some(Open { key, inode: None, is_retry: false, is_reserved: false })
            }
            Move::Continue => {
                let open = mount.open?;
                mount.open = match open.inode {
                    None => self.walk(&mut mount, open),
                    Some(inode) => self.open(&mut mount, open, inode),
                };
            }
            Move::Put(key) => mount.keys[key] = Some(2 * u64::from(mount.changes_left) + key as u64),
            Move::Evict(key) => (mount.keys[key], mount.was_evicted[key]) = (None, true),
            Move::Invalidate(key) => mount.entries[key] = None,
        }
        Some(mount)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            // The known deviation: the key itself has vanished and come back.
            Property::always("no reader is cut off", |_, mount: &Mount| {
                mount.cut_key.is_none_or(|key| mount.was_evicted[key])
            }),
            Property::always("no open fails with ESTALE", |_, mount: &Mount| !mount.has_seen_estale),
        ]
    }
}

#[test]
fn in_every_order_a_retry_belongs_to_its_own_call() {
    assert_eq!(broken(Retries { keeps_tickets: false }), [""; 0]);
}

#[test]
fn a_ticket_that_outlives_its_call_is_found() {
    assert_eq!(broken(Retries { keeps_tickets: true }), ["no reader is cut off"]);
}
