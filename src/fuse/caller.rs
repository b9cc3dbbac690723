//! Who asks.

/// Who asks: credentials and thread.
#[derive(Debug, Clone, Copy)]
pub(in crate::fuse) struct Caller {
    pub(in crate::fuse) uid: u32,
    pub(in crate::fuse) gid: u32,
    pub(in crate::fuse) tid: u32,
}
