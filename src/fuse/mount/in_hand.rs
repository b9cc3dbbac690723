//! A handler's only way to the filesystem.
//!
//! Any request can block its event loop for as long as the disk hangs. A sleeping loop is woken only if that request is
//! counted as running (`workers/standby.rs`). So [`Dispatcher`] gives out the filesystem only with a guard that counts it.

use std::ops::Deref;
use std::sync::{Arc, OnceLock, Weak};

use fuser::{INodeNo, KernelConfig};

use super::fs::Fs;
use crate::control::request_times::FuseOperation;
use crate::fuse::access::AccessControl;
use crate::key::TenantNumber;
use crate::workers::request::{CurrentRequestGuard, Request, RequestContext};

/// What the event loops call. `dispatch.rs` has its handlers.
pub(super) struct Dispatcher(Arc<Fs>);

/// A guard that gives a handler access to the filesystem, and counts its request as running until it is dropped.
pub(super) struct RequestGuard<'a> {
    fs: &'a Arc<Fs>,
    context: Option<CurrentRequestGuard>,
    operation: FuseOperation,
}

/// A request about an inode, whose stopwatch records its time when it is dropped.
struct TimedRequest<Stopwatch> {
    access: Weak<AccessControl>,
    ino: INodeNo,
    tenant: OnceLock<Option<TenantNumber>>,
    _stopwatch: Stopwatch,
}

impl<Stopwatch: Send + Sync> Request for TimedRequest<Stopwatch> {
    fn tenant(&self) -> Option<TenantNumber> {
        *self.tenant.get_or_init(|| self.access.upgrade()?.tenant_number(self.ino))
    }
}

impl Dispatcher {
    pub(super) fn new(fs: &Arc<Fs>) -> Dispatcher {
        Dispatcher(Arc::clone(fs))
    }

    /// Returns a function that makes a dispatcher for an added event loop. The function does not keep the mount alive.
    pub(super) fn weak_factory(fs: &Arc<Fs>) -> impl Fn() -> Option<Dispatcher> + use<> {
        let fs = Arc::downgrade(fs);
        move || fs.upgrade().map(Dispatcher)
    }

    /// Begins a request about `ino`, whose time the metrics show under `operation`.
    pub(super) fn begin_timed_request(
        &self,
        handler: &'static str,
        operation: FuseOperation,
        ino: INodeNo,
    ) -> RequestGuard<'_> {
        let mut request = self.begin_untimed_request(handler);
        let _stopwatch = self.0.removals.request_times.start(operation);
        let timed =
            TimedRequest { access: Arc::downgrade(&self.0.access), ino, tenant: OnceLock::new(), _stopwatch };
        request.context = Some(RequestContext::begin(timed).enter());
        request.operation = operation;
        request
    }

    /// Begins a request that the metrics leave out. A test's fail point can block the request by its `handler` name.
    #[cfg_attr(not(feature = "failpoints"), expect(unused_variables))]
    pub(super) fn begin_untimed_request(&self, handler: &'static str) -> RequestGuard<'_> {
        self.0.shared.workers.begin_request();
        #[cfg(feature = "failpoints")]
        crate::step::block_on_test_fifo("request.begin", handler);
        RequestGuard { fs: &self.0, context: None, operation: FuseOperation::Other }
    }

    /// Handles FUSE_INIT by negotiating features with the kernel. It is called before the event loops run.
    pub(super) fn serve_init(&self, config: &mut KernelConfig) {
        self.0.negotiate(config);
    }

    /// DESTROY, which comes after the last request.
    pub(super) fn serve_destroy(&self) {
        self.0.retrier.end_all_retries();
    }
}

impl Deref for RequestGuard<'_> {
    type Target = Arc<Fs>;

    fn deref(&self) -> &Arc<Fs> {
        self.fs
    }
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        use FuseOperation::{Create, Flush, Getattr, Getxattr, Lookup, Mkdir, Open, Release, Rename, Unlink};
        self.context = None;
        // These operations are steps of a put or a get, so the client's next request may follow at once.
        self.fs.shared.workers.end_request(matches!(
            self.operation,
            Lookup | Getattr | Getxattr | Mkdir | Open | Create | Flush | Release | Rename | Unlink
        ));
    }
}

#[cfg(test)]
mod tests {
    use crate::fuse::inodes::virtual_ino::VirtualIno;
    use crate::fuse::tests::quiet;
    use crate::key::Tenant;

    #[test]
    fn a_request_by_key_uses_its_tenants_share() {
        let (_dir, fs) = quiet();
        let top = fs.store.tree.tenant_node(&Tenant::default_tenant()).unwrap();
        let first = VirtualIno::directory(top.slot()).user_visible_inode_number();
        let by_key = (first..).map(VirtualIno::from_number).find(|it| it.is_by_key_directory()).unwrap();
        assert_eq!(
            fs.access.tenant_number(fs.shared.inodes.virtual_ino(by_key)),
            Some(fs.store.tenant_epoch_of(top).unwrap().number)
        );
    }
}
