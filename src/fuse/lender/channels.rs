//! Channels are the sockets that carry records' descriptors to clients, which need nothing but a directory of the mount.
//!
//! For `FENCEFS_IOC_CONNECT` a thread binds a socket in `.fencefs`, and answers with its name, a random number. The first
//! client to connect gets the receiving end of a socket pair. The listener and the connection refer to the mount, so both
//! are closed then, or after a second without a client. A channel ends with its daemon, and the client connects again.

use std::fs::File;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use fuser::{FileAttr, INodeNo, ReplyIoctl};
use hashbrown::HashMap;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::net::{self, AddressFamily, SendFlags, SocketAddrUnix, SocketFlags, SocketType};

use super::Lender;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::inodes::virtual_ino::VirtualIno;
use crate::fuse::reply::Answer;
use crate::key::TenantNumber;
use crate::os::lending::{self, IdmapUserNamespace};
use crate::os::{Handles, process};
use crate::store::refused_loans::FdPassingRefusalReason;
use crate::sync::{Mutex, spawn};

/// How long a listening socket waits for the client that has asked for it.
const CLIENT_CONNECT_TIMEOUT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
/// The most sockets for passing descriptors that one tenant may have, and how many of them may be awaiting their clients.
const MAX_CLIENT_SOCKETS_PER_TENANT: usize = 256;
const MAX_UNCONNECTED_SOCKETS_PER_TENANT: usize = 16;
/// The most descriptors that a tenant's clients may have left unread in their sockets. The kernel counts them for the
/// daemon's user, whose other processes cannot send descriptors once that count exceeds their limit on open files.
const MAX_UNREAD_DESCRIPTORS_PER_TENANT: usize = 512;

/// The sockets through which clients receive descriptors of records, and the means to open those records.
#[derive(Default)]
pub(super) struct DescriptorPassingSockets {
    /// Opens records through the private read-only mount for clients' descriptors. Set only if clients may get descriptors.
    handles: OnceLock<Arc<Handles>>,
    /// Each socket's tenant and setup stage, by the channel's number.
    all: Mutex<HashMap<u64, (TenantNumber, ClientSocketSetupStage)>>,
    /// Makes counting a socket's unread descriptors and sending more one atomic step. Lock it before `all`.
    sending: Mutex<()>,
}

tables!(DescriptorPassingSockets { all });

#[derive(Clone)]
enum ClientSocketSetupStage {
    /// The socket does not exist yet.
    Unbound,
    /// The socket exists, but does not listen yet.
    Bound,
    Listening,
    Open(Arc<DescriptorPassingSocket>),
}

/// The daemon's end of a socket pair through which one client receives descriptors of records.
pub(super) struct DescriptorPassingSocket {
    socket: OwnedFd,
    /// The number of descriptors in the last message, until that is known to be read.
    sent: AtomicUsize,
    /// Whether the client's last request had to wait for the disk, as its next one then probably will.
    pub(super) is_cold: AtomicBool,
}

impl DescriptorPassingSocket {
    /// How many descriptors the client has yet to receive. The caller holds `DescriptorPassingSockets::sending`.
    fn unread_descriptor_count(&self) -> usize {
        if self.sent.load(Ordering::Relaxed) > 0 && !lending::has_message_unread_by_peer(&self.socket) {
            self.sent.store(0, Ordering::Relaxed);
        }
        self.sent.load(Ordering::Relaxed)
    }

    /// Whether the client has closed or shut down the channel, and no message is unread. Unread descriptors still count
    /// towards the tenant's limit.
    fn is_closed(&self) -> bool {
        let mut own = [PollFd::new(&self.socket, PollFlags::empty())];
        poll(&mut own, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
            && !lending::has_message_unread_by_peer(&self.socket)
    }
}

fn send(socket: &OwnedFd, files: &[BorrowedFd<'_>]) -> rustix::io::Result<()> {
    let mut space = vec![MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(files.len()))];
    let mut rights = net::SendAncillaryBuffer::new(&mut space);
    rights.push(net::SendAncillaryMessage::ScmRights(files));
    net::sendmsg(socket, &[IoSlice::new(&[0])], &mut rights, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)
        .map(drop)
}

impl DescriptorPassingSockets {
    pub(super) fn get(&self, number: u64) -> Result<Arc<DescriptorPassingSocket>> {
        match self.all.lock().get(&number) {
            Some((_, ClientSocketSetupStage::Open(channel))) => Ok(Arc::clone(channel)),
            _ => Err(Error::os("no such channel", Errno::NOTCONN)),
        }
    }

    /// Sends one message with these descriptors, unless there are none. Never waits for the client.
    pub(super) fn send(&self, number: u64, files: &[File]) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        let files: Vec<_> = files.iter().map(File::as_fd).collect();
        let channel = self.get(number)?;
        let _sending = self.sending.lock();
        if channel.unread_descriptor_count() > 0
            || self.unread_descriptors_of_tenant(number) + files.len() > MAX_UNREAD_DESCRIPTORS_PER_TENANT
        {
            return Err(Error::os("too many descriptors are unread", Errno::AGAIN));
        }
        send(&channel.socket, &files).map_err(|e| Error::os("cannot lend", e))?;
        channel.sent.store(files.len(), Ordering::Relaxed);
        Ok(())
    }

    /// How many descriptors are sent but unread, over all sockets of the tenant that owns the channel `number`.
    fn unread_descriptors_of_tenant(&self, number: u64) -> usize {
        let all = self.all.lock();
        let tenant = all.get(&number).map(|(tenant, _)| *tenant);
        let unread = all.values().map(|(of, stage)| match stage {
            ClientSocketSetupStage::Open(channel) if Some(*of) == tenant => channel.unread_descriptor_count(),
            _ => 0,
        });
        unread.sum()
    }

    /// Picks a random number for a client's new socket, unless the tenant or the daemon has too many sockets.
    fn reserve_channel_number(&self, tenant: TenantNumber) -> Result<u64> {
        let mut all = self.all.lock();
        all.retain(
            |_, (_, stage)| !matches!(stage, ClientSocketSetupStage::Open(channel) if channel.is_closed()),
        );
        let own = || all.values().filter(|(of, _)| *of == tenant);
        if own().count() >= MAX_CLIENT_SOCKETS_PER_TENANT
            || own().filter(|(_, stage)| !matches!(stage, ClientSocketSetupStage::Open(_))).count()
                >= MAX_UNCONNECTED_SOCKETS_PER_TENANT
            || all.len() as u64 >= process::descriptor_limit() / 8
        {
            return Err(Error::os("there are too many channels", Errno::BUSY));
        }
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        all.insert(high ^ low, (tenant, ClientSocketSetupStage::Unbound));
        Ok(high ^ low)
    }

    /// Records how far a client's socket is set up, or with `None` forgets the socket.
    fn set_setup_stage_or_forget_socket(&self, number: u64, stage: Option<ClientSocketSetupStage>) {
        let mut all = self.all.lock();
        let tenant = all.remove(&number).map(|(tenant, _)| tenant);
        all.extend(tenant.zip(stage).map(|entry| (number, entry)));
    }
}

fn socket_number(name: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(name).ok()?, 16).ok()
}

impl Lender {
    /// Lets clients receive descriptors of records. Fails if no safe read-only mount of the store can be made for that.
    pub(crate) fn enable_descriptor_passing(&self, users: &IdmapUserNamespace) -> Result<()> {
        if self.shared.settings.kernel_options.iter().any(|option| option == "ro") {
            return Err(Error::new(Kind::Unsupported, "no socket can be made on a read-only mount"));
        }
        self.store
            .reader
            .create_mount_for_client_fds(users)
            .map(|handles| _ = self.channels.handles.set(Arc::new(handles)))
    }

    /// The opener of records by file handle, if the caller may receive descriptors. Counts a refusal for `ino`'s tenant.
    pub(super) fn record_opener_if_caller_allowed(&self, who: Caller, ino: INodeNo) -> Result<&Arc<Handles>> {
        let handles =
            self.channels.handles.get().ok_or_else(|| Error::new(Kind::Unsupported, "lending is off"))?;
        if !lending::may_receive_record_descriptor(who.tid) {
            self.store.reader.count_refused_descriptor_request(
                self.shared.inodes.node_or_invalid_id(ino),
                FdPassingRefusalReason::Client,
            );
            return Err(Error::new(Kind::NotPermitted, FdPassingRefusalReason::Client.describe()));
        }
        Ok(handles)
    }

    /// Serves `FENCEFS_IOC_CONNECT`. The socket is registered first, so that a change of daemon awaits or refuses it.
    pub(crate) fn serve_connect_ioctl(self: &Arc<Self>, who: Caller, ino: INodeNo, reply: ReplyIoctl) {
        let tenant_epoch = self
            .record_opener_if_caller_allowed(who, ino)
            .and_then(|_| self.store.tenant_epoch_of(self.shared.inodes.node(ino)?));
        let number = match tenant_epoch
            .and_then(|tenant_epoch| self.channels.reserve_channel_number(tenant_epoch.number))
        {
            Ok(number) => number,
            Err(e) => return reply.answer(Err(e)),
        };
        let lender = Arc::clone(self);
        let meet = move || {
            let listener = lender.create_channel_listener(number);
            reply.answer(listener.as_ref().map(|_| number.to_ne_bytes().to_vec()).map_err(|e| {
                log::debug!("cannot make a channel: {e}");
                Error::os("cannot make a channel", Errno::BUSY)
            }));
            lender.channels.set_setup_stage_or_forget_socket(number, Some(ClientSocketSetupStage::Listening));
            let opened =
                listener.ok().and_then(|listener| lender.accept_channel_client(number, &listener).ok());
            opened.unwrap_or_else(|| lender.channels.set_setup_stage_or_forget_socket(number, None));
        };
        if spawn("fencefs-channel", meet).is_err() {
            self.channels.set_setup_stage_or_forget_socket(number, None);
        }
    }

    fn create_channel_listener(&self, number: u64) -> Result<OwnedFd> {
        let failed = |e| Error::os("cannot make a socket", e);
        if self.shared.gate.is_closed() {
            return Err(Error::new(Kind::Busy, "the mount is being handed over"));
        }
        self.store.reader.save_descriptors_passed_flag()?;
        let listener =
            net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
                .map_err(failed)?;
        self.revoker.make_syscall_on_own_mount(listener.as_fd(), |directory| {
            // Bind through a clone of the mount, so that the socket does not make the mountpoint busy.
            let clone =
                open_tree(CWD, directory, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
            let path = format!("/proc/thread-self/fd/{}/{number:016x}", clone.as_raw_fd());
            net::bind(&listener, &SocketAddrUnix::new(path)?)
        })?;
        net::listen(&listener, 1).map(|()| listener).map_err(failed)
    }

    fn accept_channel_client(&self, number: u64, listener: &OwnedFd) -> rustix::io::Result<()> {
        if poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&CLIENT_CONNECT_TIMEOUT))? == 0 {
            return Err(Errno::TIMEDOUT);
        }
        let connection = net::accept_with(listener, SocketFlags::CLOEXEC)?;
        let (own, theirs) =
            net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        net::shutdown(&own, net::Shutdown::Read)?;
        let channel =
            DescriptorPassingSocket { socket: own, sent: AtomicUsize::new(0), is_cold: false.into() };
        self.channels
            .set_setup_stage_or_forget_socket(number, Some(ClientSocketSetupStage::Open(Arc::new(channel))));
        send(&connection, &[theirs.as_fd()])
    }

    /// Serves the MKNOD of the bind(2) of a client's socket in `.fencefs`.
    pub(crate) fn bind_socket(&self, name: &[u8]) -> Option<FileAttr> {
        let number = socket_number(name)?;
        match &mut self.channels.all.lock().get_mut(&number)?.1 {
            stage @ ClientSocketSetupStage::Unbound => *stage = ClientSocketSetupStage::Bound,
            _ => return None,
        }
        Some(self.virtual_files.virtual_attr(VirtualIno::socket(number as u32)))
    }

    /// Serves the LOOKUP of a client's socket in `.fencefs`.
    pub(crate) fn look_up_socket(&self, name: &[u8]) -> Option<FileAttr> {
        let number = socket_number(name)?;
        let is_bound = matches!(
            self.channels.all.lock().get(&number)?.1,
            ClientSocketSetupStage::Bound | ClientSocketSetupStage::Listening
        );
        is_bound.then(|| self.virtual_files.virtual_attr(VirtualIno::socket(number as u32)))
    }

    /// Whether a client's socket is being bound in `.fencefs`. That causes FUSE requests which only this daemon can answer.
    pub(crate) fn is_binding_socket(&self) -> bool {
        self.channels.all.lock().values().any(|(_, stage)| {
            matches!(stage, ClientSocketSetupStage::Unbound | ClientSocketSetupStage::Bound)
        })
    }
}
