//! (tests) Checks the real state machine, rules and retry tickets against a model of the kernel, in every order of events.
//!
//! Three processes or threads run short programs on two keys. The kernel has cached entries that are invalidated late, a CREATE that fills a negative
//! entry in place, one retry a call, a FLUSH for each close and a late RELEASE. An eviction, a removal and a kill can come at any moment.
//! `mount-tests/files/together/histories.rs` replays histories of this model on a real mount.

use std::collections::{BTreeSet, HashSet};

use libc::{O_APPEND, O_CREAT, O_EXCL, O_PATH, O_RDONLY, O_TMPFILE, O_TRUNC, O_WRONLY, SIGKILL, SIGTERM};
use stateright::{Checker, Model, Property};

use super::rules::{
    self, OverwriteInodeChoice, OverwriteOpenFacts, OverwriteRequestKind, RelationToWriter,
    StagedFileVisibility, StagedOpenVerdict,
};
use super::state::{
    FlushFacts, LastCloseProgress, ReleaseFacts, SizeAndMtimeSample, TmpfileOrigin, TruncationTarget,
    WriteAction, WriteEvent, WritePhase, WriteState, WrittenInode,
};
use super::ticket::{RetriedCallKind, RetryRouteToInode, Ticket};
use super::{EntryName, OpenFileFlags};
use crate::os::process::{Failure, Process};
use crate::store::NodeId;

const PUT: i32 = O_WRONLY | O_CREAT | O_TRUNC;
const APPEND: i32 = O_WRONLY | O_CREAT | O_APPEND;
const EXCLUSIVE: i32 = O_WRONLY | O_CREAT | O_EXCL;
/// The length of one write. It is too long for a pid file, so an overwrite gets a new inode with and without passthrough.
const WRITE_BYTES: u64 = 1000;

/// The index of the key that has a temporary file's name, in the scenarios that rename it.
const TEMPORARY: usize = 1;

/// A system call. A process has one descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Syscall {
    Open(usize, i32),
    /// An open with O_TMPFILE.
    Tmpfile,
    /// linkat of the descriptor.
    Link(usize),
    Write,
    Read,
    Fstat,
    /// Sets an attribute that is named after the process.
    Mark,
    CloseDuplicate,
    Close,
    /// Starts the next process, which inherits the descriptor.
    Fork,
    /// Starts the next program as a thread of this process.
    Spawn,
    Unlink(usize),
    /// Renames the temporary name to key 0.
    Rename,
    /// An unlink through `by-key` by another user, below a sticky directory.
    UnlinkByKey(usize),
}

/// A test case: each process's system calls, and the events (such as an eviction) that may each happen once meanwhile.
struct Scenario {
    /// Which keys have a value at first.
    keys: [bool; 2],
    programs: [&'static [Syscall]; 3],
    events: &'static [Move],
    /// Whether the mount uses passthrough, which hides writes from the daemon. `None` if the scenario holds either way.
    passthrough: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Move {
    /// The next request of a process.
    Run(usize),
    Kill(usize, i32),
    /// Evicts every key that is not in use.
    Evict,
    Remove,
    Release,
    Invalidate(usize),
    /// The timer publishes a deferred value.
    Overdue,
}

impl Scenario {
    /// Whether the mount has `--defer-temp-files`.
    fn defers(&self) -> bool {
        self.programs[0].contains(&Syscall::Rename)
    }
}

const SCENARIOS: [Scenario; 21] = {
    use Move::{Evict, Kill, Remove};
    use Syscall::*;
    const fn on(keys: [bool; 2], programs: [&'static [Syscall]; 3], events: &'static [Move]) -> Scenario {
        Scenario { keys, programs, events, passthrough: None }
    }
    const GET: &[Syscall] = &[Open(0, O_RDONLY), Read, Close];
    const WRITER: &[Syscall] = &[Open(0, PUT), Write, Close];
    const APPENDER: &[Syscall] = &[Open(0, APPEND), Write, Close];
    const FORKS: [&[Syscall]; 3] =
        [&[Open(0, PUT), CloseDuplicate, Fork, Write, Close], &[Write, Close], GET];
    const THREADS: [&[Syscall]; 3] = [&[Spawn, Open(0, PUT), Write, Close], WRITER, GET];
    const DUPLICATES: &[Syscall] = &[Open(0, PUT), Write, CloseDuplicate, Write, Close];
    const RENAMER: &[Syscall] = &[Open(TEMPORARY, PUT), Write, Close, Rename];
    const PEEK: &[Syscall] = &[Open(TEMPORARY, O_RDONLY), Read, Close];
    const KILLS: &[Move] = &[Kill(0, SIGKILL), Kill(1, SIGKILL)];
    [
        on([true, false], [WRITER, WRITER, GET], &[Evict, Remove, Kill(0, SIGKILL)]),
        on([false, false], [WRITER, WRITER, GET], &[Remove, Kill(0, SIGKILL)]),
        on([false, false], [APPENDER, APPENDER, &[Unlink(0)]], &[Kill(0, SIGKILL)]),
        Scenario { passthrough: Some(true), ..on([true, false], FORKS, KILLS) },
        Scenario { passthrough: Some(false), ..on([false, false], FORKS, KILLS) },
        on([false, false], [&[Open(0, PUT), Fork, Close], &[Close], GET], &[Kill(1, SIGKILL)]),
        on([true, true], [&[Open(1, O_PATH), Fstat, Close, Open(0, PUT), Close], &[Unlink(1)], GET], &[]),
        on([true, false], [WRITER, &[Open(0, PUT), Mark, Write, Close], &[]], &[Evict]),
        on([false, false], [&[Open(0, EXCLUSIVE), Write, Close], &[UnlinkByKey(0)], GET], &[]),
        on(
            [false, false],
            [&[Fork, Open(1, PUT), CloseDuplicate, Write], &[Open(0, PUT), CloseDuplicate, Write], &[]],
            &[Kill(0, SIGTERM), Kill(1, SIGTERM)],
        ),
        on([false, false], [&[Open(0, PUT), Close], WRITER, GET], KILLS),
        on([true, false], [&[Open(0, PUT), Close], WRITER, GET], &[]),
        on([false, false], THREADS, &[]),
        on([true, false], THREADS, &[]),
        on([true, false], [DUPLICATES, WRITER, GET], &[Kill(0, SIGKILL)]),
        on([true, false], [&[Open(0, PUT), Write, Fork, Close], &[Close], GET], KILLS),
        on([true, false], [RENAMER, PEEK, GET], &[Evict, Remove, Kill(0, SIGKILL)]),
        on([false, false], [RENAMER, RENAMER, GET], &[Kill(1, SIGKILL)]),
        on(
            [false, false],
            [&[Open(TEMPORARY, EXCLUSIVE), Write, CloseDuplicate, Close, Rename], &[Unlink(TEMPORARY)], PEEK],
            &[Kill(0, SIGKILL)],
        ),
        on(
            [false, false],
            [&[Tmpfile, Write, Link(0), Write, Close], WRITER, GET],
            &[Remove, Kill(0, SIGKILL)],
        ),
        on([false, false], [&[Tmpfile, Write, Fork, Link(0), Close], &[Link(1), Close], GET], KILLS),
    ]
};

/// Bugs that the write path once had. Each can be planted in the model, which must then find it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    TicketOutlivesCall,
    PublicationHandsOnAttributes,
    StickyBitOnlyForKeys,
    EveryHolderWrites,
    OpenProvesLookup,
    CloseIgnoresRemoval,
    EveryOpenerTouches,
    EmptyCloseAlwaysWins,
    ThreadsShare,
    AnyClosePublishes,
    OldValueStaysVisible,
    DeferredStaysHidden,
    LastCloseLinks,
}

/// A value, staged or published. Its index is its inode.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Node {
    key: usize,
    /// One letter a write: `o` for an old value, else the number of the process.
    data: String,
    /// A bit for each process that has set an attribute on the value. `own_marks` has those set by the value's own writer.
    marks: u8,
    own_marks: u8,
    write: Option<WriteState>,
    is_removed: bool,
    /// A process that wrote it was killed, and no writer has finished it since.
    is_torn: bool,
    has_lost_opener: bool,
    /// An event has occurred after which fencefs's documented semantics allow it to discard this value.
    may_be_lost: bool,
    /// Another value with data was published since this value was opened.
    is_overtaken: bool,
    /// Another writer has closed an empty value of its own on this node's inode.
    is_touched: bool,
    /// The opener has closed the value with data, and no value has been published under its name since.
    is_closed: bool,
    /// The opener has closed the value, and nothing was written since.
    is_finished: bool,
    /// The value is from O_TMPFILE, and no link is under way.
    is_unnamed: bool,
}

/// An open file of the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct File {
    inode: usize,
    /// The index of the node whose data this open file reads and writes.
    value: usize,
    flags: OpenFileFlags,
    /// The process that opened the file. It distinguishes files whose other fields are equal.
    opener: usize,
}

/// How far an open(2) has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Walk {
    #[default]
    NotStarted,
    /// The walk has passed a negative entry. The number is how many nodes existed at that moment.
    Missed(usize),
    At(usize),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Task {
    next_call: usize,
    walk: Walk,
    is_retry: bool,
    file: Option<File>,
    ticket: Option<Ticket>,
    reserved: Option<usize>,
    is_unstarted: bool,
    is_fork: bool,
    has_written: bool,
    is_dead: bool,
    /// The key whose name the task's unfinished link has locked.
    linking: Option<usize>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct World {
    scenario: usize,
    nodes: Vec<Node>,
    keys: [Option<usize>; 2],
    /// The kernel's positive entries.
    entries: [Option<usize>; 2],
    tasks: [Task; 3],
    releases: Vec<File>,
    /// A bit for each of the scenario's events that has happened.
    happened: u8,
    broken: Option<&'static str>,
}

/// What a system call returns: a text, or the name of an errno.
type Outcome = Result<String, &'static str>;

fn name(key: usize) -> EntryName {
    EntryName::new(NodeId(0), [key as u8])
}

fn thread(who: usize) -> u32 {
    who as u32 + 1
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64)
}

/// A state of the model, and the fault that is planted in its daemon.
struct Machine(World, Option<Fault>);

/// The model of the daemon: what its request handlers do around the real decisions.
impl Machine {
    fn has(&self, fault: Fault) -> bool {
        self.1 == Some(fault)
    }

    fn require(&mut self, holds: bool, guarantee: &'static str) {
        self.0.broken = self.0.broken.or((!holds).then_some(guarantee));
    }

    fn process(&self, who: usize) -> Process {
        let is_spawned = who == 1 && SCENARIOS[self.0.scenario].programs[0].contains(&Syscall::Spawn);
        Process { pid: thread(if is_spawned { 0 } else { who }), identity: None }
    }

    fn write(&self, node: usize) -> &WriteState {
        self.0.nodes[node].write.as_ref().expect("a written node")
    }

    fn is_staged(&self, node: usize) -> bool {
        self.0.nodes[node].write.as_ref().is_some_and(WriteState::is_staged)
    }

    fn is_empty(&self, node: usize) -> bool {
        self.0.nodes[node].data.is_empty()
    }

    fn staged_at(&self, key: usize) -> Vec<usize> {
        let is_there = |node: &usize| self.0.nodes[*node].key == key && !self.0.nodes[*node].is_removed;
        (0..self.0.nodes.len())
            .filter(|node| is_there(node) && self.is_staged(*node) && !self.write(*node).is_unnamed())
            .collect()
    }

    fn created_at(&self, key: usize) -> Vec<usize> {
        self.staged_at(key)
            .into_iter()
            .filter(|node| self.write(*node).inode.overwritten_node().is_none())
            .collect()
    }

    fn files(&self) -> impl Iterator<Item = File> {
        self.0.tasks.iter().filter_map(|task| task.file).chain(self.0.releases.iter().copied())
    }

    fn relation(&self, who: usize, node: usize) -> RelationToWriter {
        let descends = self.0.tasks[who].is_fork && self.write(node).is_opener(self.process(who - 1));
        let by_ancestors = if descends { RelationToWriter::Descendant } else { RelationToWriter::Stranger };
        rules::relation_to_writer_ignoring_ancestors(self.write(node), self.process(who))
            .unwrap_or(by_ancestors)
    }

    fn sees(&self, who: usize, node: usize) -> bool {
        rules::visibility(self.write(node), self.relation(who, node), self.is_empty(node))
            != StagedFileVisibility::Hidden
    }

    fn content(&self, node: usize) -> SizeAndMtimeSample {
        SizeAndMtimeSample { size_bytes: self.0.nodes[node].data.len() as u64 * WRITE_BYTES, mtime_nanos: 0 }
    }

    /// Whether a request about a key must wait for a last close.
    fn awaits_close(&self, key: usize) -> bool {
        let is_closing = |node: usize| self.write(node).last_close != LastCloseProgress::NotInSight;
        self.0.releases.iter().any(|file| self.staged_at(key).contains(&file.value) && is_closing(file.value))
    }

    fn step(&mut self, node: usize, event: WriteEvent) {
        match self.0.nodes[node].write.as_mut().map(|write| write.apply_event(event)) {
            Some(WriteAction::Prepare) => self.prepare(node),
            Some(WriteAction::Publish | WriteAction::PublishOpen) => self.publish(node),
            Some(WriteAction::Discard) => {
                self.require(self.0.nodes[node].may_be_lost, "no finished value is lost");
                self.step(node, WriteEvent::Dropped);
            }
            _ => {}
        }
    }

    fn prepare(&mut self, node: usize) {
        if self.has(Fault::AnyClosePublishes) {
            return self.publish(node);
        }
        let key = self.0.nodes[node].key;
        if !self.defer(node) {
            self.0.entries[key] = None;
        }
        self.0.nodes[node].is_closed = true;
        self.0.nodes[node].is_finished = true;
        self.step(node, WriteEvent::CloseAnswered);
    }

    /// Notes that no RELEASE is on its way for a key's closed values, as a request does after it has waited for one.
    fn note_held(&mut self, key: usize) {
        for node in self.staged_at(key) {
            if self.write(node).expects_release() && !self.has(Fault::OldValueStaysVisible) {
                self.step(node, WriteEvent::Held);
            }
        }
    }

    fn is_outdated(&self, key: usize) -> bool {
        self.staged_at(key).into_iter().any(|node| self.write(node).hides_old_value())
    }

    fn is_alone_under_name(&self, node: usize) -> bool {
        let key = self.0.nodes[node].key;
        self.staged_at(key) == [node] && self.0.keys[key].is_none()
    }

    fn defer(&mut self, node: usize) -> bool {
        let is_alone = self.is_alone_under_name(node);
        let write = self.0.nodes[node].write.as_mut().filter(|_| is_alone);
        write.is_some_and(|write| write.apply_event(WriteEvent::Deferred) != WriteAction::Refuse)
    }

    fn deferred(&self) -> Option<usize> {
        (0..self.0.nodes.len()).find(|node| {
            let write = self.0.nodes[*node].write.as_ref();
            write.is_some_and(|write| write.is_closed_awaiting_rename() && !write.is_open())
        })
    }

    /// Publishes a key's deferred value, as every request that names the key does first.
    fn publish_deferred(&mut self, key: usize) {
        self.note_held(key);
        let is_there =
            |machine: &Machine| machine.deferred().filter(|node| machine.0.nodes[*node].key == key);
        if let Some(node) = is_there(self).filter(|_| !self.has(Fault::DeferredStaysHidden)) {
            self.publish(node);
        }
        self.require(is_there(self).is_none(), "a closed value is found");
    }

    fn rename(&mut self, who: usize) -> Outcome {
        let found = self.0.entries[TEMPORARY].or_else(|| self.lookup(who, TEMPORARY)).ok_or("ENOENT")?;
        let is_own =
            |node: &usize| self.write(*node).is_opener(self.process(who)) && self.is_alone_under_name(*node);
        let is_closed = |node: &usize| self.write(*node).is_closed_awaiting_rename();
        let own = self.staged_at(TEMPORARY).into_iter().filter(is_closed).find(is_own);
        if own.is_none() {
            self.publish_deferred(TEMPORARY);
        }
        let node = own.or(self.0.keys[TEMPORARY].take()).ok_or("ENOENT")?;
        self.require(own.is_none_or(|own| own == found), "the kernel moves the entry of the renamed value");
        self.staged_at(0).into_iter().for_each(|replaced| self.discard(replaced));
        for moved in self.staged_at(TEMPORARY).into_iter().chain([node]) {
            self.0.nodes[moved].key = 0;
            self.step(moved, WriteEvent::Renamed(name(0)));
        }
        match own {
            Some(own) => self.publish(own),
            None => self.0.keys[0] = Some(node),
        }
        self.0.entries = [self.0.entries[TEMPORARY], None];
        self.require(self.0.keys[0] == Some(node) && !self.is_staged(node), "a renamed value is published");
        Ok(String::new())
    }

    fn discard(&mut self, node: usize) {
        self.step(node, WriteEvent::Dropped);
    }

    fn publish(&mut self, node: usize) {
        let Node { key, marks, own_marks, is_removed, is_torn, is_overtaken, is_touched, .. } =
            self.0.nodes[node];
        let inode = self.write(node).inode;
        let is_empty = self.is_empty(node);
        self.require(!self.0.nodes[node].is_unnamed, "only a link publishes an unnamed file");
        if is_removed && !self.has(Fault::CloseIgnoresRemoval) {
            return self.discard(node);
        }
        if let WrittenInode::Shared { old: NodeId(old) } = inode
            && is_empty
            && self.is_empty(old as usize)
        {
            self.discard(node);
            self.0.nodes[old as usize].is_touched = true;
            return self.step(old as usize, WriteEvent::Touched);
        }
        let data = self.0.keys[key].filter(|value| is_empty && !self.is_empty(*value));
        if data.is_some_and(|value| rules::empty_write_yields_to_value(self.write(node), id(value)))
            && !self.has(Fault::EmptyCloseAlwaysWins)
        {
            return self.discard(node);
        }
        self.require(data.is_none() || !is_overtaken, "an empty close erases no later value");
        self.staged_at(key).into_iter().for_each(|other| self.0.nodes[other].is_overtaken |= !is_empty);
        let inherited = self.0.keys[key].map_or(marks, |old| self.0.nodes[old].marks);
        self.0.nodes[node].marks = inherited & !own_marks | marks & own_marks;
        let is_open = self
            .0
            .tasks
            .iter()
            .any(|task| task.file.is_some_and(|file| file.value == node && file.flags.writes()));
        self.require(!is_open || self.write(node).origin.is_some(), "a value waits for its last close");
        self.require(!is_removed, "removed data never returns");
        let is_shared = self.write(node).openers.len() > 1 || is_touched && is_empty;
        self.require(!is_torn || is_shared, "no half value is published");
        self.require(own_marks & !self.0.nodes[node].marks == 0, "a writer keeps its attributes");
        self.0.keys[key] = Some(node);
        self.step(node, WriteEvent::Committed);
        for other in self.staged_at(key) {
            if std::mem::take(&mut self.0.nodes[other].is_closed) {
                self.0.nodes[other].may_be_lost = true;
                self.step(other, WriteEvent::Overtaken);
            }
        }
        if self.has(Fault::PublicationHandsOnAttributes) {
            self.staged_at(key)
                .into_iter()
                .for_each(|other| self.0.nodes[other].marks = self.0.nodes[node].marks);
        }
    }

    fn stage(&mut self, who: usize, key: usize, flags: OpenFileFlags, inode: WrittenInode) -> usize {
        let write = Some(WriteState::new(name(key), inode, self.process(who), thread(who), flags));
        let marks = inode.overwritten_node().map_or(0, |old| self.0.nodes[old.0 as usize].marks);
        self.0.nodes.push(Node { key, marks, write, ..Node::default() });
        let node = self.0.nodes.len() - 1;
        if inode.overwritten_node().is_some_and(|old| self.is_empty(old.0 as usize)) {
            self.step(node, WriteEvent::Truncated(TruncationTarget::OfNothing));
        }
        node
    }

    fn drop_ticket(&mut self, who: usize) {
        self.0.tasks[who].ticket = None;
        self.0.tasks[who].reserved.take().into_iter().for_each(|node| self.discard(node));
    }

    fn arrive(&mut self, who: usize, call: RetriedCallKind, inode: usize) -> RetryRouteToInode {
        let Some(ticket) = self.0.tasks[who].ticket.clone() else { return RetryRouteToInode::First };
        if ticket.matches_request(call, id(inode), Some(&name(self.0.nodes[inode].key))) {
            return ticket.route_to_inode(id(inode));
        }
        if self.has(Fault::TicketOutlivesCall) {
            return RetryRouteToInode::ByDescriptor;
        }
        self.drop_ticket(who);
        RetryRouteToInode::First
    }

    fn request_retry<T>(
        &mut self,
        who: usize,
        call: RetriedCallKind,
        inode: usize,
    ) -> Result<T, &'static str> {
        self.drop_ticket(who);
        self.0.tasks[who].ticket = Some(Ticket::new(call, id(inode), Some(name(self.0.nodes[inode].key))));
        Err("ESTALE")
    }

    fn lookup(&mut self, who: usize, key: usize) -> Option<usize> {
        self.publish_deferred(key);
        let is_covered =
            self.0.tasks[who].ticket.as_mut().is_none_or(|ticket| ticket.record_lookup(&name(key)));
        if !is_covered && !self.has(Fault::TicketOutlivesCall) {
            self.drop_ticket(who);
        }
        let reserved = self.0.tasks[who].reserved;
        let creating = self.created_at(key);
        let published = self.0.keys[key].filter(|_| !self.is_outdated(key));
        let found = reserved.or(creating.iter().copied().rfind(|node| self.sees(who, *node))).or(published);
        self.0.tasks[who]
            .ticket
            .iter_mut()
            .for_each(|ticket| ticket.record_final_lookup_result(name(key), found.map(id)));
        self.0.entries[key] = found.filter(|_| reserved.is_none() && self.staged_at(key).is_empty());
        found
    }

    fn join(&mut self, who: usize, node: usize, flags: OpenFileFlags) -> usize {
        self.require(!flags.truncates(), "two puts never mix");
        if flags.writes() {
            self.step(node, WriteEvent::Joined(self.process(who), flags));
        }
        self.require(
            flags.writes() || self.write(node).is_opener(self.process(who)),
            "no stranger reads staged data",
        );
        node
    }

    fn stage_on_inode(&mut self, who: usize, inode: usize, flags: OpenFileFlags) -> usize {
        if self.has(Fault::EveryOpenerTouches) {
            self.step(inode, WriteEvent::Touched);
        }
        self.stage(who, self.0.nodes[inode].key, flags, WrittenInode::Shared { old: id(inode) })
    }

    /// Serves a CREATE, and returns the file that it opens.
    fn create(&mut self, who: usize, key: usize, flags: OpenFileFlags) -> Result<File, &'static str> {
        let file = |inode, value| Ok(File { inode, value, flags, opener: who });
        if !self.has(Fault::TicketOutlivesCall) {
            self.drop_ticket(who);
        }
        if flags.has(O_EXCL) && (self.0.keys[key].is_some() || !self.staged_at(key).is_empty()) {
            return Err("EEXIST");
        }
        let verdict = |node: &usize| {
            let relation = self.relation(who, *node);
            if relation == RelationToWriter::Opener && self.has(Fault::ThreadsShare) {
                return StagedOpenVerdict::Join;
            }
            rules::decide_concurrent_create(self.write(*node), flags, relation, self.is_empty(*node))
        };
        let created = self.created_at(key);
        let with = |wanted| created.iter().copied().find(|node| verdict(node) == wanted);
        match (with(StagedOpenVerdict::Join), self.0.keys[key], with(StagedOpenVerdict::StageOnInode)) {
            (Some(node), ..) => file(node, self.join(who, node, flags)),
            (None, Some(old), _) => {
                self.open(who, old, flags, RetryRouteToInode::First, OverwriteRequestKind::Create)
            }
            (None, None, Some(node)) => file(node, self.stage_on_inode(who, node, flags)),
            (None, None, None) => {
                let marks = self.staged_at(key).first().map_or(0, |first| self.0.nodes[*first].marks);
                let is_temporary = SCENARIOS[self.0.scenario].defers() && self.staged_at(key).is_empty();
                let node = self.stage(who, key, flags, WrittenInode::Created { by_key: false });
                self.0.nodes[node].marks = marks;
                if is_temporary {
                    self.step(node, WriteEvent::Temporary);
                }
                if key == TEMPORARY {
                    self.0.entries[key] = is_temporary.then_some(node);
                }
                file(node, node)
            }
        }
    }

    /// Serves an OPEN, and returns the file that it opens.
    fn open(
        &mut self,
        who: usize,
        inode: usize,
        flags: OpenFileFlags,
        arrival: RetryRouteToInode,
        via: OverwriteRequestKind,
    ) -> Result<File, &'static str> {
        let file = |inode, value| Ok(File { inode, value, flags, opener: who });
        let call = RetriedCallKind::Open(flags);
        let Node { key, is_removed, .. } = self.0.nodes[inode].clone();
        if arrival == RetryRouteToInode::Found
            && self.0.tasks[who].reserved.take_if(|node| *node == inode).is_some()
        {
            self.step(inode, WriteEvent::Claimed);
            return file(inode, inode);
        }
        if is_removed {
            return if arrival == RetryRouteToInode::Found && !flags.writes() {
                Err("ENOENT")
            } else {
                self.request_retry(who, call, inode)
            };
        }
        if self.is_staged(inode) {
            let arrival =
                if self.has(Fault::OpenProvesLookup) { RetryRouteToInode::ByDescriptor } else { arrival };
            return match rules::decide_open_of_staged_file(
                self.write(inode),
                flags,
                self.relation(who, inode),
                arrival,
                self.is_empty(inode),
            ) {
                StagedOpenVerdict::Join => file(inode, self.join(who, inode, flags)),
                StagedOpenVerdict::StageOnInode | StagedOpenVerdict::StageApart => {
                    file(inode, self.stage_on_inode(who, inode, flags))
                }
                StagedOpenVerdict::Retry if arrival == RetryRouteToInode::AfterMiss && !flags.writes() => {
                    Err("ENOENT")
                }
                StagedOpenVerdict::Retry => self.request_retry(who, call, inode),
                StagedOpenVerdict::Miss => Err("ENOENT"),
            };
        }
        let is_whole =
            self.0.nodes[inode].write.as_ref().is_none_or(|write| write.phase == WritePhase::Published);
        let is_kept = self.0.keys[key] == Some(inode) || arrival == RetryRouteToInode::Found;
        if !flags.writes() && self.0.keys[key] == Some(inode) {
            if self.is_outdated(key) {
                let is_first = arrival == RetryRouteToInode::First;
                return if is_first { self.request_retry(who, call, inode) } else { Err("ENOENT") };
            }
            let has_newer = self.staged_at(key).into_iter().any(|node| self.0.nodes[node].is_closed);
            self.require(!has_newer, "no old value outlives a close");
        }
        if !flags.truncates() {
            let is_shared = !flags.writes() && self.files().any(|file| file.inode == inode);
            return match () {
                () if !flags.writes() && !is_whole && arrival != RetryRouteToInode::First => Err("ENOENT"),
                () if is_kept || is_shared && rules::may_read_unlinked(arrival, is_whole) => {
                    file(inode, inode)
                }
                () if !flags.writes() && rules::stale_inode_open_gets_current_value(arrival) => {
                    file(inode, self.0.keys[key].ok_or("ENOENT")?)
                }
                () => self.request_retry(who, call, inode),
            };
        }
        let Some(old) = is_kept.then_some(inode).or(self.0.keys[key]) else {
            return self.request_retry(who, call, inode);
        };
        let is_read = self.files().any(|file| file.inode == inode && file.flags == OpenFileFlags(O_RDONLY));
        let old_bytes = self.content(old).size_bytes;
        let is_replaced = old != inode;
        let facts = OverwriteOpenFacts {
            flags,
            arrival,
            via,
            old_bytes,
            is_cached: true,
            is_only_read: is_read,
            is_replaced,
            may_reopen: false,
        };
        match rules::choose_overwrite_inode(facts) {
            OverwriteInodeChoice::OwnInode => {
                let node = self.stage(who, key, flags, WrittenInode::Own { old: id(old) });
                self.step(node, WriteEvent::Claimed);
                file(node, node)
            }
            OverwriteInodeChoice::RetryToOwnInode => {
                let retry = self.request_retry(who, call, inode);
                self.0.tasks[who].reserved =
                    Some(self.stage(who, key, flags, WrittenInode::Own { old: id(old) }));
                retry
            }
            OverwriteInodeChoice::Retry => self.request_retry(who, call, inode),
            OverwriteInodeChoice::ShareInodeAfterReaders if is_read => Err("EBUSY"),
            OverwriteInodeChoice::ShareInode | OverwriteInodeChoice::ShareInodeAfterReaders => {
                self.require(!is_read || self.is_empty(inode), "no reader is cut off");
                file(inode, self.stage(who, key, flags, WrittenInode::Shared { old: id(inode) }))
            }
        }
    }

    fn flush(&mut self, who: usize, file: File, signal: Option<i32>) -> Outcome {
        let task = self.0.tasks[who].clone();
        let node = file.value;
        if file.flags.writes() && !self.has(Fault::TicketOutlivesCall) {
            self.drop_ticket(who);
        }
        if file.flags.writes() && self.0.nodes[node].is_removed && !self.has(Fault::CloseIgnoresRemoval) {
            self.discard(node);
            return Err("ESTALE");
        }
        if !file.flags.writes() || !self.is_staged(node) {
            return Ok(String::new());
        }
        // Work out the documented result of this close independently of the state machine under test.
        let is_opener = self.write(node).is_opener(self.process(who));
        let value = &mut self.0.nodes[node];
        match signal.filter(|_| is_opener || !value.is_finished) {
            Some(_) => {
                value.is_torn |= task.has_written || is_opener;
                value.has_lost_opener |= is_opener;
                value.may_be_lost |= is_opener || !value.data.is_empty();
            }
            None => value.is_torn &= !(is_opener || task.has_written && !value.has_lost_opener),
        }
        let is_fork = task.is_fork && !self.has(Fault::EveryHolderWrites);
        let content = self.content(node);
        self.step(
            node,
            WriteEvent::Flushed(FlushFacts {
                process: self.process(who),
                failure: signal.map(Failure::Signal),
                is_fork,
                content,
                has_failed_call: false,
            }),
        );
        Ok(String::new())
    }

    fn tmpfile(&mut self, who: usize) -> File {
        let flags = OpenFileFlags(O_WRONLY | O_TMPFILE);
        let node = self.stage(who, 0, flags, WrittenInode::Created { by_key: false });
        (self.0.nodes[node].is_unnamed, self.0.nodes[node].may_be_lost) = (true, true);
        self.step(node, WriteEvent::Unnamed(TmpfileOrigin { dir: NodeId(0), uid: 0 }));
        File { inode: node, value: node, flags, opener: who }
    }

    /// Does one of the two steps of a link. Returns the outcome after the last step.
    fn link(&mut self, who: usize, key: usize) -> Option<Outcome> {
        let Some(File { value: node, .. }) = self.0.tasks[who].file else { return Some(Err("EBADF")) };
        if self.0.tasks[who].linking.take().is_some() {
            self.require(self.0.keys[key].is_none(), "a link replaces nothing");
            self.publish(node);
            self.step(node, WriteEvent::LinkEnded);
            return Some(if self.0.nodes[node].is_removed { Err("ESTALE") } else { Ok(String::new()) });
        }
        let refusal = match self.lookup(who, key) {
            Some(_) => "EEXIST",
            None if self.write(node).phase == WritePhase::Published => "EPERM",
            None if self.0.nodes[node].is_removed => "ESTALE",
            None if !self.staged_at(key).is_empty() => "EEXIST",
            None => match self.0.nodes[node].write.as_mut()?.apply_event(WriteEvent::LinkBegun(name(key))) {
                WriteAction::Refuse => "ENOENT",
                _ => {
                    self.require(self.0.nodes[node].is_unnamed, "a file gets one name");
                    (self.0.nodes[node].key, self.0.nodes[node].is_unnamed) = (key, false);
                    self.0.tasks[who].linking = Some(key);
                    return None;
                }
            },
        };
        Some(Err(refusal))
    }

    fn unlink(&mut self, who: usize, key: usize, is_other_user: bool) -> Outcome {
        let found = self.lookup(who, key).ok_or("ENOENT")?;
        if is_other_user && !(self.has(Fault::StickyBitOnlyForKeys) && self.is_staged(found)) {
            return Err("EPERM");
        }
        self.require(!is_other_user, "the sticky bit holds");
        (self.0.keys[key], self.0.entries[key]) = (None, None);
        for node in self.staged_at(key) {
            let is_seen = self.created_at(key).contains(&node) && self.sees(who, node)
                || self.write(node).shows_name_while_held();
            if is_seen || self.write(node).is_opener(self.process(who)) {
                self.discard(node);
            } else {
                self.0.nodes[node].may_be_lost |= self.is_empty(node);
                self.step(node, WriteEvent::KeyUnlinked);
            }
        }
        Ok(String::new())
    }
}

/// The model of the kernel.
impl Machine {
    /// Sends the next request of an open(2). Returns the outcome after the last request.
    fn walk(&mut self, who: usize, key: usize, flags: OpenFileFlags) -> Option<Outcome> {
        let Task { walk, is_retry, .. } = self.0.tasks[who];
        let opened = match walk {
            Walk::NotStarted => {
                let found = self.0.entries[key].filter(|_| !is_retry).or_else(|| self.lookup(who, key));
                self.0.tasks[who].walk = found.map_or(Walk::Missed(self.0.nodes.len()), Walk::At);
                return None;
            }
            Walk::Missed(nodes) => match self.created_at(key).into_iter().find(|node| *node >= nodes) {
                // With O_CREAT the kernel looks again under the directory's lock.
                _ if flags.has(O_CREAT) => self.create(who, key, flags),
                Some(filled) => {
                    self.0.tasks[who].walk = Walk::At(filled);
                    return None;
                }
                None => Err("ENOENT"),
            },
            Walk::At(_) if flags.has(O_EXCL) => Err("EEXIST"),
            Walk::At(inode) if flags.has(O_PATH) => Ok(File { inode, value: inode, flags, opener: who }),
            Walk::At(inode) => {
                self.publish_deferred(self.0.nodes[inode].key);
                let arrival = self.arrive(who, RetriedCallKind::Open(flags), inode);
                let opened = self.open(who, inode, flags, arrival, OverwriteRequestKind::Open);
                if opened != Err("ESTALE") {
                    self.drop_ticket(who);
                }
                opened
            }
        };
        let retries = opened == Err("ESTALE") && !is_retry;
        (self.0.tasks[who].walk, self.0.tasks[who].is_retry) = (Walk::NotStarted, retries);
        if retries {
            return None;
        }
        let is_explained = self.0.nodes.iter().any(|node| node.is_removed);
        self.require(opened != Err("ESTALE") || is_explained, "only a removal fails an open with ESTALE");
        self.0.tasks[who].file = opened.ok();
        Some(opened.map(|_| String::new()))
    }

    fn close(&mut self, who: usize, signal: Option<i32>) -> Outcome {
        let file = self.0.tasks[who].file.take().ok_or("EBADF")?;
        let flushed =
            if file.flags.has(O_TMPFILE) { Ok(String::new()) } else { self.flush(who, file, signal) };
        if file.flags.writes() && self.0.tasks.iter().all(|task| task.file != Some(file)) {
            self.0.releases.push(file);
        }
        flushed
    }

    fn call(&mut self, who: usize, call: Syscall) -> Outcome {
        let file = self.0.tasks[who].file.ok_or("EBADF");
        match call {
            Syscall::Open(..) | Syscall::Link(_) => unreachable!("these take several steps"),
            Syscall::Tmpfile => self.0.tasks[who].file = Some(self.tmpfile(who)),
            Syscall::Close => return self.close(who, None),
            Syscall::CloseDuplicate => return self.flush(who, file?, None),
            Syscall::Read => return Ok(self.0.nodes[file?.value].data.clone()),
            Syscall::Unlink(key) => return self.unlink(who, key, false),
            Syscall::Rename => return self.rename(who),
            Syscall::UnlinkByKey(key) => return self.unlink(who, key, true),
            Syscall::Write => {
                let node = file?.value;
                self.0.nodes[node].data.push_str(&who.to_string());
                self.0.nodes[node].is_finished = false;
                self.0.tasks[who].has_written = true;
                if SCENARIOS[self.0.scenario].passthrough == Some(false) {
                    self.step(node, WriteEvent::Wrote(self.process(who)));
                }
            }
            // The kernel does not retry this ESTALE.
            Syscall::Fstat if self.0.keys[self.0.nodes[file?.inode].key].is_none() => {
                return self.request_retry(who, RetriedCallKind::Inspect, file?.inode);
            }
            Syscall::Fstat => {}
            Syscall::Mark => {
                let node = &mut self.0.nodes[file?.value];
                (node.marks, node.own_marks) = (node.marks | 1 << who, node.own_marks | 1 << who);
            }
            Syscall::Fork => {
                self.0.tasks[who + 1] = Task { file: file.ok(), is_fork: true, ..Task::default() }
            }
            Syscall::Spawn => self.0.tasks[who + 1] = Task::default(),
        }
        Ok(String::new())
    }

    fn next_call(&self, who: usize) -> Option<Syscall> {
        let task = &self.0.tasks[who];
        let call = SCENARIOS[self.0.scenario].programs[who].get(task.next_call);
        call.copied().filter(|_| !task.is_dead && !task.is_unstarted)
    }

    fn moves(&self) -> Vec<Move> {
        let is_locked = |key: usize| self.0.tasks.iter().any(|task| task.linking == Some(key));
        let can_run = |who: &usize| match self.next_call(*who) {
            _ if self.0.tasks[*who].linking.is_some() => true,
            Some(Syscall::Open(key, flags)) if flags & O_CREAT != 0 && is_locked(key) => false,
            Some(Syscall::Link(key)) if is_locked(key) => false,
            Some(
                Syscall::Open(key, _) | Syscall::Link(key) | Syscall::Unlink(key) | Syscall::UnlinkByKey(key),
            ) => !self.awaits_close(key),
            call => call.is_some(),
        };
        let can_happen = |(n, event): &(usize, &Move)| match event {
            _ if self.0.happened & 1 << n != 0 => false,
            Move::Kill(who, _) => self.0.tasks[*who].file.is_some() && self.0.tasks[*who].linking.is_none(),
            _ => true,
        };
        let events =
            SCENARIOS[self.0.scenario].events.iter().enumerate().filter(can_happen).map(|(_, event)| *event);
        let outdated =
            (0..2).filter(|key| self.0.entries[*key].is_some_and(|node| self.0.keys[*key] != Some(node)));
        let release = (!self.0.releases.is_empty()).then_some(Move::Release);
        (0..3)
            .filter(can_run)
            .map(Move::Run)
            .chain(events)
            .chain(outdated.map(Move::Invalidate))
            .chain(release)
            .chain(self.deferred().map(|_| Move::Overdue))
            .collect()
    }

    /// Makes a move. Returns the outcome of the system call that the move ends, if any.
    fn make(&mut self, step: Move) -> Option<Outcome> {
        let event = SCENARIOS[self.0.scenario].events.iter().position(|event| *event == step);
        self.0.happened |= event.map_or(0, |n| 1 << n);
        match step {
            Move::Run(who) => {
                let outcome = match self.next_call(who)? {
                    Syscall::Open(key, flags) => self.walk(who, key, OpenFileFlags(flags))?,
                    Syscall::Link(key) => self.link(who, key)?,
                    call => self.call(who, call),
                };
                self.0.tasks[who].next_call += 1;
                return Some(outcome);
            }
            Move::Kill(who, signal) => {
                self.0.tasks[who].is_dead = true;
                // Nobody is left to get the result.
                self.close(who, Some(signal)).ok();
            }
            Move::Evict => {
                let is_used = |node: usize| {
                    self.files().any(|f| {
                        f.value == node && f.flags.writes() || f.inode == node && self.is_empty(node)
                    })
                };
                self.0.keys = self.0.keys.map(|key| key.filter(|node| is_used(*node)));
            }
            Move::Remove => {
                self.0.nodes.iter_mut().for_each(|node| (node.is_removed, node.may_be_lost) = (true, true));
                (self.0.keys, self.0.entries) = ([None; 2], [None; 2]);
            }
            Move::Release => {
                let File { inode, value, .. } = self.0.releases.remove(0);
                let is_inode_in_use = self.files().any(|file| file.inode == inode);
                let release =
                    ReleaseFacts { content: self.content(value), is_opener_killed: None, is_inode_in_use };
                if self.has(Fault::LastCloseLinks) && self.write(value).is_unnamed() {
                    self.publish(value);
                }
                self.step(value, WriteEvent::Released(release));
                if !is_inode_in_use
                    && self.0.nodes[inode].write.as_ref().is_some_and(WriteState::is_staged_without_writer)
                {
                    self.discard(inode);
                }
            }
            Move::Invalidate(key) => self.0.entries[key] = None,
            Move::Overdue => self.publish(self.deferred()?),
        }
        None
    }
}

/// The model, with a planted fault or without.
struct WritePath(Option<Fault>);

impl Model for WritePath {
    type State = World;
    type Action = Move;

    fn init_states(&self) -> Vec<World> {
        let begin = |(scenario, Scenario { keys, programs, .. }): (usize, &Scenario)| {
            let nodes = [0, 1].map(|key| Node { key, data: "o".to_owned(), ..Node::default() }).into();
            let keys = [0, 1].map(|key| keys[key].then_some(key));
            let mut world = World { scenario, nodes, keys, entries: keys, ..World::default() };
            world.tasks[1].is_unstarted =
                programs[0].iter().any(|call| matches!(call, Syscall::Fork | Syscall::Spawn));
            world
        };
        SCENARIOS.iter().enumerate().map(begin).collect()
    }

    fn actions(&self, world: &World, moves: &mut Vec<Move>) {
        if world.broken.is_none() {
            moves.extend(Machine(world.clone(), self.0).moves());
        }
    }

    fn next_state(&self, world: &World, step: Move) -> Option<World> {
        let mut machine = Machine(world.clone(), self.0);
        machine.make(step);
        Some(machine.0)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("the guarantees hold", |_, world: &World| {
            let is_open = |node: usize| {
                let mut files =
                    world.tasks.iter().filter_map(|task| task.file).chain(world.releases.iter().copied());
                files.any(|file| file.value == node || file.inode == node)
                    || world.tasks.iter().any(|task| task.reserved == Some(node))
            };
            let is_staged = |node: &usize| {
                world.nodes[*node]
                    .write
                    .as_ref()
                    .is_some_and(|write| write.is_staged() && !write.is_closed_awaiting_rename())
            };
            // No value stays staged without a handle, except a deferred value, which the timer publishes.
            world.broken.is_none() && (0..world.nodes.len()).filter(is_staged).all(is_open)
        })]
    }
}

/// The first guarantee that some history breaks.
fn broken(fault: Option<Fault>) -> Option<&'static str> {
    let checker = WritePath(fault).checker().spawn_bfs().join();
    println!("{fault:?}: {} states", checker.unique_state_count());
    let path = checker.discovery("the guarantees hold")?;
    let world = path.last_state().clone();
    println!("scenario {}: {:?}", world.scenario, path.into_actions());
    Some(world.broken.unwrap_or("nothing stays staged"))
}

#[test]
fn in_every_order_the_guarantees_hold() {
    assert_eq!(broken(None), None);
}

#[test]
fn planted_faults_are_found() {
    for (fault, guarantee) in [
        (Fault::TicketOutlivesCall, "no reader is cut off"),
        (Fault::PublicationHandsOnAttributes, "a writer keeps its attributes"),
        (Fault::StickyBitOnlyForKeys, "the sticky bit holds"),
        (Fault::EveryHolderWrites, "no finished value is lost"),
        (Fault::OpenProvesLookup, "no stranger reads staged data"),
        (Fault::CloseIgnoresRemoval, "removed data never returns"),
        (Fault::EveryOpenerTouches, "no half value is published"),
        (Fault::EmptyCloseAlwaysWins, "an empty close erases no later value"),
        (Fault::ThreadsShare, "two puts never mix"),
        (Fault::AnyClosePublishes, "a value waits for its last close"),
        (Fault::OldValueStaysVisible, "no old value outlives a close"),
        (Fault::DeferredStaysHidden, "a closed value is found"),
        (Fault::LastCloseLinks, "only a link publishes an unnamed file"),
    ] {
        assert_eq!(broken(Some(fault)), Some(guarantee), "{fault:?}");
    }
}

/// Collects histories in which each system call ends before the next begins. A history is kept if it shows a call with a
/// new outcome, or a new final state.
#[derive(Default)]
struct Histories {
    visited: HashSet<World>,
    shown: BTreeSet<String>,
    lines: String,
}

impl Histories {
    fn explore(&mut self, world: World, steps: Vec<String>) {
        if !self.visited.insert(world.clone()) {
            return;
        }
        let moves = Machine(world.clone(), None).moves();
        if !moves.iter().any(|step| matches!(step, Move::Run(_))) {
            self.keep(&world, &steps);
        }
        for step in moves {
            let mut machine = Machine(world.clone(), None);
            let text = match step {
                Move::Run(who) => {
                    let call = machine.next_call(who).map(|call| format!("{call:?}")).unwrap_or_default();
                    let outcome =
                        std::iter::repeat_with(|| machine.make(step)).flatten().next().expect("calls end");
                    // A write's outcome after a removal is unknown, since only a write that reaches the daemon fails.
                    let is_known = call != "Write" || !machine.0.nodes.iter().any(|node| node.is_removed);
                    format!(
                        "{who} {call}={}",
                        if is_known { outcome.unwrap_or_else(str::to_owned) } else { "?".to_owned() }
                    )
                }
                event => {
                    machine.make(event);
                    let left = machine.0.keys.map(|key| if key.is_some() { "k" } else { "-" }).concat();
                    format!("- {event:?}={}", if event == Move::Evict { &left } else { "" })
                }
            };
            while let Some(late) =
                machine.moves().into_iter().find(|m| matches!(m, Move::Release | Move::Invalidate(_)))
            {
                machine.make(late);
            }
            self.explore(machine.0, [steps.clone(), vec![text]].concat());
        }
    }

    fn keep(&mut self, world: &World, steps: &[String]) {
        let value = |key: Option<usize>| {
            key.map_or("-".to_owned(), |n| format!("{}+{}", world.nodes[n].data, world.nodes[n].marks))
        };
        let end = world.keys.map(value).join(" ");
        let features = steps.iter().cloned().chain([format!("{end} {}", world.happened)]);
        if features.filter(|feature| self.shown.insert(format!("{} {feature}", world.scenario))).count() > 0 {
            let Scenario { keys, passthrough, .. } = &SCENARIOS[world.scenario];
            let passthrough = passthrough.map_or("any", |is_on| if is_on { "on" } else { "off" });
            let keys = keys.map(|is_there| if is_there { "o+0" } else { "-" }).join(" ");
            self.lines += &format!("{passthrough} | {keys} | {} | {end}\n", steps.join("; "));
        }
    }
}

#[test]
fn the_replayed_histories_are_those_of_the_model() {
    let mut histories = Histories::default();
    // Skip scenarios that defer a publication, as a replay cannot delay its timer. See `mount-tests/files/temporary.rs`.
    let replayed =
        WritePath(None).init_states().into_iter().filter(|world| !SCENARIOS[world.scenario].defers());
    replayed.for_each(|world| histories.explore(world, Vec::new()));
    // Flags by name, since their numbers depend on the processor.
    let names =
        [(PUT, "put"), (APPEND, "append"), (EXCLUSIVE, "exclusive"), (O_PATH, "path"), (O_RDONLY, "read")];
    let lines = names.iter().fold(histories.lines, |text, (flags, name)| {
        text.replace(&format!(", {flags})"), &format!(", {name})"))
    });
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/mount-tests/files/together/histories.txt");
    if std::env::var_os("FENCEFS_TEST_WRITE_HISTORIES").is_some() {
        std::fs::write(path, &lines).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == lines,
        "run this test with FENCEFS_TEST_WRITE_HISTORIES=1"
    );
}
