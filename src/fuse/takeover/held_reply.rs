//! A request that is held unanswered, and may be left to the next daemon.

use fuser::Errno;

use crate::os::kernel::{self, FuseKernelFeature};

/// Ends a held request: serves it for `Ok`, and otherwise answers it with the error.
pub(super) struct HeldReply(pub(super) Box<dyn FnOnce(Result<(), Errno>) + Send>);

pub(super) fn kernel_resends() -> bool {
    !kernel::is_feature_missing(FuseKernelFeature::Resend)
}

impl HeldReply {
    pub(super) fn serve(self) {
        self.0(Ok(()));
    }

    pub(super) fn fail(self, errno: Errno) {
        self.0(Err(errno));
    }

    /// The kernel sends the request to the next daemon. If it cannot, ESTALE makes it retry the call.
    pub(super) fn leave_to_next_daemon(self) {
        if kernel_resends() {
            // Dropping the reply would answer it.
            std::mem::forget(self);
        } else {
            self.fail(Errno::ESTALE);
        }
    }
}
