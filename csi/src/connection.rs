//! A client of the Kubernetes API that notices a dead server.
//!
//! A watch only reads, and kube's own client never probes its connections. This one sends HTTP/2 pings, which
//! also find a frozen server. TCP keepalive covers a server that speaks only HTTP/1.

use std::time::Duration;

use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Request, Response};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt};
use kube::{Client, Config};
use tower::{BoxError, ServiceBuilder};

/// A connection is probed after this much silence.
const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(15);
const TCP_PROBES: u32 = 4;
/// How long the server may take to answer a request or a probe.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// kube's watcher renews an ended watch at once, so it would flood a server that ends every watch.
const PAUSE_BEFORE_WATCH: Duration = Duration::from_secs(1);
const USER_AGENT_NAME: &str = concat!("fencefs-csi/", env!("CARGO_PKG_VERSION"));

pub(crate) fn client(mut config: Config) -> Result<Client, BoxError> {
    if config.proxy_url.is_some() {
        return Err("a proxy is not supported".into());
    }
    config.headers.push((USER_AGENT, HeaderValue::from_static(USER_AGENT_NAME)));
    let http = hyper_util::client::legacy::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .http2_keep_alive_interval(KEEPALIVE_IDLE_TIME)
        .http2_keep_alive_timeout(RESPONSE_TIMEOUT)
        .http2_keep_alive_while_idle(true)
        .build::<_, Body>(connector(&config)?);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .retry(RetryPolicy::server_retry())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(http);
    let direct = Client::new(service, &config.default_namespace);
    let paced = tower::service_fn(move |request| send(direct.clone(), request));
    Ok(Client::new(paced, config.default_namespace))
}

fn connector(config: &Config) -> Result<HttpsConnector<HttpConnector>, BoxError> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(KEEPALIVE_IDLE_TIME));
    tcp.set_keepalive_interval(Some(RESPONSE_TIMEOUT / TCP_PROBES));
    tcp.set_keepalive_retries(Some(TCP_PROBES));
    let mut tls =
        HttpsConnectorBuilder::new().with_tls_config(config.rustls_client_config()?).https_or_http();
    if let Some(name) = config.tls_server_name.clone() {
        tls = tls.with_server_name_resolver(FixedServerNameResolver::new(name.try_into()?));
    }
    Ok(tls.enable_all_versions().wrap_connector(tcp))
}

async fn send(client: Client, request: Request<Body>) -> kube::Result<Response<Body>> {
    if request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "watch=true")) {
        tokio::time::sleep(PAUSE_BEFORE_WATCH).await;
    }
    with_timeout(client.send(request)).await
}

/// Fails a call that, including its retries, takes longer than `RESPONSE_TIMEOUT`.
pub(crate) async fn with_timeout<T>(call: impl Future<Output = kube::Result<T>>) -> kube::Result<T> {
    tokio::time::timeout(RESPONSE_TIMEOUT, call).await.map_err(|_| {
        kube::Error::Service(
            format!("the Kubernetes API was silent or too busy for {RESPONSE_TIMEOUT:?}").into(),
        )
    })?
}
