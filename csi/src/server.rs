//! gRPC on a Unix socket. Each call runs to its end on a blocking thread, even if the caller hangs up.
//!
//! The HTTP/2 library refuses a call whose `:authority` is the socket's path. kubelet sends `localhost` since Kubernetes
//! 1.26, and so does any gRPC-Go client that dials a `unix:` address, as the sidecars do.

use std::convert::Infallible;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};
use tonic_prost::ProstCodec;

use crate::driver::Driver;
use crate::error::Result;
use crate::{controller, identity, node};

/// Bounds the threads that a hung daemon can block. Further calls wait without a thread, until their callers give up.
static SLOTS_FOR_CALLS_NEEDING_DAEMON: Semaphore = Semaphore::const_new(32);
/// Separate slots for the calls that must work while the daemon hangs.
static SLOTS_FOR_CALLS_WITHOUT_DAEMON: Semaphore = Semaphore::const_new(256);
const PAUSE_AFTER_FAILED_ACCEPT: Duration = Duration::from_millis(100);

/// Listens at `path`, replacing the socket of a driver that was killed.
pub(crate) async fn listen(path: &Path) -> io::Result<UnixListener> {
    if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket())
        && UnixStream::connect(path).await.is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused)
    {
        fs::remove_file(path)?;
    }
    UnixListener::bind(path)
}

pub(crate) async fn serve(listener: UnixListener, driver: Arc<Driver>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(serve_connection(stream, Arc::clone(&driver)))),
            Err(e) => {
                log::error!("cannot accept a connection: {e}");
                tokio::time::sleep(PAUSE_AFTER_FAILED_ACCEPT).await;
            }
        }
    }
}

async fn serve_connection(stream: UnixStream, driver: Arc<Driver>) {
    let service = service_fn(move |request| {
        let call = GrpcCall { driver: Arc::clone(&driver), request };
        async { Ok::<_, Infallible>(call.route().await) }
    });
    let mut server = http2::Builder::new(TokioExecutor::new());
    // With a limit, calls that wait for a hung daemon could keep a connection's other calls out.
    server.max_concurrent_streams(None);
    if let Err(e) = server.serve_connection(TokioIo::new(stream), service).await {
        log::debug!("a connection ended: {e}");
    }
}

struct GrpcCall {
    driver: Arc<Driver>,
    request: Request<Incoming>,
}

impl GrpcCall {
    async fn route(self) -> Response<Body> {
        let daemon = &SLOTS_FOR_CALLS_NEEDING_DAEMON;
        let local = &SLOTS_FOR_CALLS_WITHOUT_DAEMON;
        match self.request.uri().path() {
            "/csi.v1.Identity/GetPluginInfo" => self.run(local, identity::info).await,
            "/csi.v1.Identity/GetPluginCapabilities" => self.run(local, identity::capabilities).await,
            "/csi.v1.Identity/Probe" => self.run(daemon, identity::probe).await,
            "/csi.v1.Controller/ControllerGetCapabilities" => self.run(local, controller::capabilities).await,
            "/csi.v1.Controller/CreateVolume" => self.run(daemon, controller::create).await,
            "/csi.v1.Controller/DeleteVolume" => self.run(daemon, controller::delete).await,
            "/csi.v1.Controller/ValidateVolumeCapabilities" => self.run(daemon, controller::validate).await,
            "/csi.v1.Controller/ListVolumes" => self.run(daemon, controller::list).await,
            "/csi.v1.Controller/GetCapacity" => self.run(daemon, controller::capacity).await,
            "/csi.v1.Node/NodeGetInfo" => self.run(local, node::info).await,
            "/csi.v1.Node/NodeGetCapabilities" => self.run(local, node::capabilities).await,
            "/csi.v1.Node/NodePublishVolume" => self.run(daemon, node::publish).await,
            "/csi.v1.Node/NodeUnpublishVolume" => self.run(local, node::unpublish).await,
            "/csi.v1.Node/NodeGetVolumeStats" => self.run(daemon, node::stats).await,
            _ => self.run(local, unimplemented).await,
        }
    }

    async fn run<In, Out>(
        self,
        slots: &'static Semaphore,
        function: fn(&Driver, In) -> Result<Out>,
    ) -> Response<Body>
    where
        In: Message + Default + 'static,
        Out: Message + 'static,
    {
        let method = self.request.uri().path().to_owned();
        let handler = GrpcMethodHandler { driver: self.driver, method, slots, function };
        Grpc::new(ProstCodec::default()).unary(handler, self.request).await
    }
}

fn unimplemented(_: &Driver, (): ()) -> Result<()> {
    Err(Status::unimplemented("fencefs-csi does not offer this call"))
}

struct GrpcMethodHandler<In, Out> {
    driver: Arc<Driver>,
    method: String,
    slots: &'static Semaphore,
    function: fn(&Driver, In) -> Result<Out>,
}

impl<In: Send + 'static, Out: Send + 'static> UnaryService<In> for GrpcMethodHandler<In, Out> {
    type Response = Out;
    type Future = Pin<Box<dyn Future<Output = Result<tonic::Response<Out>>> + Send>>;

    fn call(&mut self, request: tonic::Request<In>) -> Self::Future {
        let driver = Arc::clone(&self.driver);
        let method = self.method.clone();
        let slots = self.slots;
        let function = self.function;
        Box::pin(async move {
            let slot = slots.acquire().await;
            let work = tokio::task::spawn_blocking(move || {
                let _slot = slot;
                // Never log the request itself: it may carry secrets.
                log::debug!("{method}");
                function(&driver, request.into_inner())
                    .inspect_err(|e| log::warn!("{method}: {:?}: {}", e.code(), e.message()))
            });
            work.await.map_err(|e| Status::internal(e.to_string()))?.map(tonic::Response::new)
        })
    }
}
