//! Registers a backing file for FUSE passthrough, and returns the kernel's ID for it, which fuser hides.

use std::fs::File;

use fuser::{BackingId, ReplyCreate, ReplyOpen};

/// A FUSE reply through whose connection a backing file for passthrough can be registered.
pub(crate) trait BackingFileRegistrar: Sized {
    fn register(&self, file: &File) -> std::io::Result<(BackingId, u32)>;

    /// Runs `send`, which answers with the registered file of this number. That may be an earlier daemon's.
    fn send_with_backing(self, number: u32, send: impl FnOnce(Self, &BackingId));
}

macro_rules! registrars {
    ($($reply:ty),*) => {$(
        impl BackingFileRegistrar for $reply {
            #[expect(unsafe_code, reason = "fuser tells the number only by giving it up")]
            fn register(&self, file: &File) -> std::io::Result<(BackingId, u32)> {
                let number = self.open_backing(file)?.into_raw();
                // SAFETY: the number was just registered with this reply's connection, and has no other owner.
                Ok((unsafe { self.wrap_backing(number) }, number))
            }

            #[expect(unsafe_code, reason = "fuser has no safe way to name a registered file")]
            fn send_with_backing(self, number: u32, send: impl FnOnce(Self, &BackingId)) {
                // SAFETY: the value only carries the number into the reply, and gives it up without releasing it.
                let id = unsafe { self.wrap_backing(number) };
                send(self, &id);
                id.into_raw();
            }
        }
    )*};
}

registrars!(ReplyOpen, ReplyCreate);
