//! An HTTP client for etcd's JSON gateway. It tries one endpoint after another until one answers or the time is up, and
//! authenticates if the cluster requires a user.
//!
//! A call that is retried may already have taken effect. So every write must be a transaction that compares the keys that
//! it changes, and its caller must be able to find out whether an earlier try committed.

use std::cell::RefCell;
use std::fmt;
use std::io::{BufRead, BufReader, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::Agent;
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

use super::failure::{EtcdCallError, code};
use super::wire::{Authenticated, EtcdErrorResponse, Version};
use crate::config::{Again, Coordinator, EtcdSettings, EtcdTls, EtcdUser, limits, saved_text};
use crate::error::{Error, Kind, Result};

/// The oldest etcd release whose gateway has the API that this client uses.
const OLDEST_ETCD_RELEASE: (u32, u32) = (3, 4);

pub(super) struct Client {
    endpoints: Vec<Endpoint>,
    access: Mutex<Credentials>,
    again: Option<Again>,
    state: Mutex<ClientState>,
}

/// The credentials for etcd, and an HTTP agent that uses them. They are read again when etcd rejects them.
#[derive(Clone)]
struct Credentials {
    agent: Agent,
    user: Option<EtcdUser>,
    /// The contents of the certificate and key files, kept to detect a change.
    pem_files: Vec<Vec<u8>>,
}

#[derive(Debug)]
struct Endpoint {
    /// `HOST:PORT`, as the user gave it.
    name: String,
    url: String,
}

#[derive(Debug, Default)]
struct ClientState {
    /// The endpoint that is asked first.
    current: usize,
    /// The endpoint that answered last, or else the first one.
    answered: usize,
    token: Option<Arc<str>>,
    /// Since when no endpoint has answered. `None` while one answers.
    silent_since: Option<Instant>,
    /// Whether rereading the credentials has failed, so that the failure is logged only once.
    has_reread_failed: bool,
}

/// Why one call to one endpoint has failed, which decides how it is retried.
enum AttemptError {
    /// Another endpoint may answer, or this one later.
    Transient(String),
    /// This endpoint is not a usable etcd, but the other endpoints may be.
    Unusable(EtcdCallError),
    /// The authentication token is missing, invalid or expired.
    BadToken,
    /// Every other endpoint would give the same error, so the call is not retried.
    Final(EtcdCallError),
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client for the cluster of these settings, without contacting it.
    ///
    /// # Errors
    /// [`Kind::Invalid`] for an invalid certificate or key; the errors of reading their files.
    pub(super) fn new(settings: &EtcdSettings) -> Result<Client> {
        let scheme = if settings.tls.is_some() { "https" } else { "http" };
        let endpoints = settings
            .endpoints
            .iter()
            .map(|name| Endpoint { name: name.clone(), url: format!("{scheme}://{name}") });
        Ok(Client {
            endpoints: endpoints.collect(),
            access: Mutex::new(Credentials::from_settings(settings)?),
            again: settings.again.clone(),
            state: Mutex::default(),
        })
    }

    /// Posts `body` to `path`, and returns the response. Retries on all endpoints for up to [`limits::ETCD_PATIENCE`].
    pub(super) fn call<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, EtcdCallError> {
        let body = serde_json::to_vec(body).expect("plain fields have a text");
        let began = Instant::now();
        let mut pause = limits::ETCD_FIRST_PAUSE;
        let mut may_renew = true;
        loop {
            let mut last = String::new();
            let mut unusable = 0;
            let first = self.state.lock().current;
            for n in 0..self.endpoints.len() {
                let n = (first + n) % self.endpoints.len();
                let endpoint = &self.endpoints[n];
                match self.call_endpoint(endpoint, path, &body) {
                    Ok(answer) => {
                        let mut state = self.state.lock();
                        (state.current, state.silent_since) = (n, None);
                        let earlier = std::mem::replace(&mut state.answered, n);
                        drop(state);
                        if earlier != n {
                            let lost = &self.endpoints[earlier].name;
                            log::warn!("etcd at {lost} does not serve, so {} is used", endpoint.name);
                        }
                        return serde_json::from_value(answer)
                            .map_err(|e| garbled_response_error(endpoint, e));
                    }
                    Err(AttemptError::Final(EtcdCallError::Auth { .. }))
                        if may_renew && self.reread_credentials() =>
                    {
                        may_renew = false;
                        last = format!("{}: user or password have changed", endpoint.name);
                        break;
                    }
                    Err(AttemptError::Final(failure)) => {
                        self.state.lock().silent_since = None;
                        return Err(failure);
                    }
                    Err(AttemptError::Unusable(failure)) => {
                        unusable += 1;
                        if unusable == self.endpoints.len() {
                            self.state.lock().silent_since = None;
                            return Err(failure);
                        }
                        // Report this lasting error in preference to those of the other endpoints, which may be transient.
                        last = Error::from(failure).to_string();
                    }
                    Err(AttemptError::Transient(_)) if unusable > 0 => {}
                    Err(AttemptError::Transient(why)) => last = format!("{}: {why}", endpoint.name),
                    Err(AttemptError::BadToken) => {
                        last = format!("{}: etcd keeps rejecting the user's token", endpoint.name)
                    }
                }
            }
            let silent = {
                let mut state = self.state.lock();
                // Start each round at another endpoint, so that one that hangs does not delay every round.
                state.current = (first + 1) % self.endpoints.len();
                state.silent_since.get_or_insert(began).elapsed()
            };
            // An expired certificate fails the TLS handshake, which looks like no answer. So try rereading the files.
            if std::mem::take(&mut may_renew) && self.reread_credentials() {
                continue;
            }
            // Once the cluster has been unreachable for longer than the limit, each call makes only one round.
            if silent + pause >= limits::ETCD_PATIENCE {
                return Err(self.unreachable_error(silent, last));
            }
            std::thread::sleep(pause);
            pause = (2 * pause).min(limits::ETCD_LAST_PAUSE);
        }
    }

    /// Reads the credentials again, and returns whether they have changed.
    fn reread_credentials(&self) -> bool {
        let renewed = match self.again.as_ref().map(Again::read) {
            Some(Ok(Coordinator::Etcd(settings))) => Credentials::from_settings(&settings),
            Some(Err(e)) => Err(e),
            Some(Ok(Coordinator::Local)) | None => return false,
        };
        let renewed = match renewed {
            Ok(renewed) => renewed,
            Err(e) => {
                if !std::mem::replace(&mut self.state.lock().has_reread_failed, true) {
                    log::warn!("cannot reread the credentials for etcd: {e}");
                }
                return false;
            }
        };
        self.state.lock().has_reread_failed = false;
        let mut access = self.access.lock();
        if (&renewed.user, &renewed.pem_files) == (&access.user, &access.pem_files) {
            return false;
        }
        *access = renewed;
        drop(access);
        self.state.lock().token = None;
        log::info!("user, password or certificates for etcd have changed, and were read again");
        true
    }

    fn agent(&self) -> Agent {
        self.access.lock().agent.clone()
    }

    /// Opens a watch stream at the current endpoint, and calls `heard` for each line until the stream ends. There is no
    /// retry, because the events are only hints that it is time to poll.
    ///
    /// An idle stream looks like a dead one, so it ends after [`limits::ETCD_WATCH`]. The polls notice a dead member sooner.
    pub(super) fn watch_stream(
        &self,
        path: &str,
        body: &impl Serialize,
        heard: &dyn Fn(),
    ) -> Result<(), EtcdCallError> {
        let body = serde_json::to_vec(body).expect("plain fields have a text");
        let (endpoint, token) = {
            let state = self.state.lock();
            (&self.endpoints[state.current], state.token.clone())
        };
        let failed =
            |why: String| self.unreachable_error(Duration::ZERO, format!("{}: {why}", endpoint.name));
        let request = self.agent().post(format!("{}{path}", endpoint.url));
        let mut request = request
            .config()
            .timeout_global(None)
            .timeout_recv_response(Some(limits::ETCD_ATTEMPT_WAIT))
            .timeout_recv_body(Some(limits::ETCD_WATCH))
            .build();
        if let Some(token) = token {
            request = request.header("Authorization", token.as_ref());
        }
        let mut answer = request.send(&body).map_err(|e| failed(describe_http_error(&e)))?;
        if answer.status() != 200 {
            return Err(failed(format!("HTTP status {}", answer.status())));
        }
        let mut lines = BufReader::new(answer.body_mut().as_reader()).take(limits::ETCD_ANSWER_BYTES);
        let mut line = Vec::new();
        while lines.read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
            if let Some(refusal) =
                serde_json::from_slice(&line).ok().as_ref().and_then(EtcdErrorResponse::in_response)
            {
                return Err(failed(refusal.message));
            }
            heard();
            line.clear();
        }
        Ok(())
    }

    /// Fails at once if the last call reached no endpoint. The regular polls find out when the cluster is back.
    pub(super) fn fail_if_known_unreachable(&self) -> Result<(), EtcdCallError> {
        match self.state.lock().silent_since.map(|since| since.elapsed()) {
            None => Ok(()),
            Some(silent) => Err(self.unreachable_error(silent, "nothing".to_owned())),
        }
    }

    fn unreachable_error(&self, silent: Duration, last: String) -> EtcdCallError {
        let endpoints = self.endpoints.iter().map(|e| e.name.clone()).collect();
        EtcdCallError::Unreachable { endpoints, silent, last }
    }

    /// Makes one call to one endpoint. If the token is rejected, it authenticates and repeats the call once.
    fn call_endpoint(&self, endpoint: &Endpoint, path: &str, body: &[u8]) -> Result<Value, AttemptError> {
        let token = self.state.lock().token.clone();
        match self.send(endpoint, path, body, token.as_deref()) {
            Err(AttemptError::BadToken) => {
                let token = self.authenticate(endpoint)?;
                self.send(endpoint, path, body, token.as_deref())
            }
            other => other,
        }
    }

    /// Gets a new authentication token. Returns `None` if the cluster has authentication turned off.
    fn authenticate(&self, endpoint: &Endpoint) -> Result<Option<Arc<str>>, AttemptError> {
        let refused = |message: String| {
            AttemptError::Final(EtcdCallError::Auth { endpoint: endpoint.name.clone(), message })
        };
        let Some(user) = self.access.lock().user.clone() else {
            return Err(refused("it requires a user, and none is given".into()));
        };
        let body = json!({ "name": user.name, "password": user.password.expose() }).to_string();
        let answer = match self.send(endpoint, "/v3/auth/authenticate", body.as_bytes(), None) {
            Err(AttemptError::Final(EtcdCallError::Refused { code: code::FAILED_PRECONDITION, .. })) => {
                return Ok(None);
            }
            Err(AttemptError::Final(EtcdCallError::Refused { message, .. })) => return Err(refused(message)),
            Err(AttemptError::BadToken) => {
                return Err(refused("it rejects the user name or password".into()));
            }
            other => other?,
        };
        let answer: Authenticated = serde_json::from_value(answer)
            .map_err(|e| AttemptError::Final(garbled_response_error(endpoint, e)))?;
        log::debug!("got a new token for user {} from etcd at {}", user.name, endpoint.name);
        let token: Arc<str> = answer.token.into();
        self.state.lock().token = Some(Arc::clone(&token));
        Ok(Some(token))
    }

    fn send(
        &self,
        endpoint: &Endpoint,
        path: &str,
        body: &[u8],
        token: Option<&str>,
    ) -> Result<Value, AttemptError> {
        let mut request =
            self.agent().post(format!("{}{path}", endpoint.url)).header("Content-Type", "application/json");
        if let Some(token) = token {
            request = request.header("Authorization", token);
        }
        let transient = |e: ureq::Error| AttemptError::Transient(describe_http_error(&e));
        let mut answer = request.send(body).map_err(transient)?;
        let status = answer.status().as_u16();
        let bytes = answer
            .body_mut()
            .with_config()
            .limit(limits::ETCD_ANSWER_BYTES)
            .read_to_vec()
            .map_err(transient)?;
        let answer = serde_json::from_slice::<Value>(&bytes);
        if let Some(refusal) = answer.as_ref().ok().and_then(EtcdErrorResponse::in_response) {
            return Err(classify_refusal(endpoint, status, refusal));
        }
        match (status, answer) {
            (200, Ok(answer)) if has_etcd_header(&answer) => Ok(answer),
            (200, Ok(_)) => Err(AttemptError::Transient("the answer is not from etcd".to_owned())),
            // The response was truncated, or comes from a proxy.
            (200, Err(e)) => Err(AttemptError::Transient(format!("the answer is not valid JSON ({e})"))),
            (404, _) => Err(AttemptError::Unusable(self.diagnose_missing_gateway(endpoint)?)),
            (401, _) => Err(AttemptError::BadToken),
            // etcd refuses in plain text, for example a client certificate with a common name, or HTTP on a TLS port.
            (400..=407, _) => {
                let message = one_short_line(&String::from_utf8_lossy(&bytes));
                Err(AttemptError::Unusable(EtcdCallError::Refused {
                    endpoint: endpoint.name.clone(),
                    code: 0,
                    message,
                }))
            }
            _ => Err(AttemptError::Transient(format!("HTTP status {status}"))),
        }
    }

    /// Finds out why an endpoint has answered 404: its gateway is off, it is too old, or it is not etcd.
    fn diagnose_missing_gateway(&self, endpoint: &Endpoint) -> Result<EtcdCallError, AttemptError> {
        let transient = |e: ureq::Error| AttemptError::Transient(describe_http_error(&e));
        let mut answer = self.agent().get(format!("{}/version", endpoint.url)).call().map_err(transient)?;
        let text = answer.body_mut().with_config().limit(limits::ETCD_ANSWER_BYTES).read_to_string();
        let name = endpoint.name.clone();
        Ok(match serde_json::from_str::<Version>(&text.map_err(transient)?) {
            Ok(version) if version.is_at_least(OLDEST_ETCD_RELEASE) => {
                EtcdCallError::GatewayOff { endpoint: name }
            }
            Ok(version) => EtcdCallError::TooOld { endpoint: name, version: version.etcdserver },
            Err(_) => {
                EtcdCallError::Garbled { endpoint: name, what: "it serves neither /v3 nor /version".into() }
            }
        })
    }
}

impl Credentials {
    fn from_settings(settings: &EtcdSettings) -> Result<Credentials> {
        let mut config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            // Connect to etcd directly, and ignore the proxy variables of the environment.
            .proxy(None)
            .user_agent(concat!("fencefs/", env!("CARGO_PKG_VERSION")))
            .timeout_connect(Some(limits::ETCD_CONNECT_WAIT))
            .timeout_global(Some(limits::ETCD_ATTEMPT_WAIT));
        let mut pem_files = Vec::new();
        if let Some(tls) = &settings.tls {
            config = config.tls_config(tls_config(tls, &mut pem_files)?);
        }
        Ok(Credentials { agent: config.build().new_agent(), user: settings.user.clone(), pem_files })
    }
}

/// Classifies an error from etcd: try another endpoint, get a new token, or give up.
fn classify_refusal(endpoint: &Endpoint, status: u16, refusal: EtcdErrorResponse) -> AttemptError {
    let EtcdErrorResponse { code, message } = refusal;
    let name = endpoint.name.clone();
    let message = one_short_line(&message);
    let says = |part: &str| message.contains(part);
    match code {
        // A learner is promoted later, and a starting member has yet to learn its cluster's capabilities. Since etcd 3.6 a
        // learner's error has the code FAILED_PRECONDITION and not UNAVAILABLE, but it still concerns only that member.
        _ if says("not supported for learner") || says("not capable") => AttemptError::Transient(message),
        code::UNAUTHENTICATED => AttemptError::BadToken,
        // The roles have changed since the token was issued, or no token was sent.
        code::INVALID_ARGUMENT if says("auth store is old") || says("user name is empty") => {
            AttemptError::BadToken
        }
        code::PERMISSION_DENIED => AttemptError::Final(EtcdCallError::Auth { endpoint: name, message }),
        code::UNAVAILABLE | code::CANCELLED | code::DEADLINE_EXCEEDED => AttemptError::Transient(message),
        code::RESOURCE_EXHAUSTED if !says("database space") => AttemptError::Transient(message),
        // Old releases report transient errors with the code UNKNOWN.
        _ if status == 503 || says("leader") || says("timed out") => AttemptError::Transient(message),
        _ => AttemptError::Final(EtcdCallError::Refused { endpoint: name, code, message }),
    }
}

/// Whether a response has the `header` that etcd always sends. A stream's response has it inside `result`.
fn has_etcd_header(answer: &Value) -> bool {
    answer.get("result").unwrap_or(answer).get("header").is_some()
}

/// Shortens a server's message to one line, since a proxy may send a whole HTML page.
fn one_short_line(text: &str) -> String {
    const MAX_SERVER_MESSAGE_LENGTH: usize = 300;
    let line = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    let line = line.collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(MAX_SERVER_MESSAGE_LENGTH) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line,
    }
}

fn garbled_response_error(endpoint: &Endpoint, e: serde_json::Error) -> EtcdCallError {
    EtcdCallError::Garbled { endpoint: endpoint.name.clone(), what: e.to_string() }
}

fn describe_http_error(e: &ureq::Error) -> String {
    match e {
        ureq::Error::Io(e) => e.to_string(),
        ureq::Error::Timeout(_) => "no answer in time".to_owned(),
        other => other.to_string(),
    }
}

/// Builds the TLS configuration from the PEM files, and appends the content of each file to `pem_files`.
fn tls_config(tls: &EtcdTls, pem_files: &mut Vec<Vec<u8>>) -> Result<TlsConfig> {
    let bad = |path: &std::path::Path, what: &str| {
        Error::new(Kind::Invalid, format!("{} {what} (PEM format is required)", path.display()))
    };
    let pem_files = RefCell::new(pem_files);
    let read = |path: &std::path::Path| {
        let saved =
            std::fs::read(path).map_err(|e| Error::os(format!("cannot read {}", path.display()), e))?;
        // A file in DER format begins with the ASN.1 tag of a SEQUENCE.
        if saved.starts_with(&[0x30]) && !saved.is_ascii() {
            return Err(bad(path, "is in DER format, which openssl can convert"));
        }
        pem_files.borrow_mut().push(saved.clone());
        Ok(saved_text(&saved).into_bytes())
    };
    let certificates = |path: &std::path::Path| -> Result<Vec<Certificate<'static>>> {
        let pem = read(path)?;
        let items = parse_pem(&pem).filter_map(|item| match item {
            Ok(PemItem::Certificate(certificate)) => Some(Ok(certificate)),
            Ok(_) => None,
            Err(_) => Some(Err(bad(path, "is not a valid certificate file"))),
        });
        let found = items.collect::<Result<Vec<_>>>()?;
        if found.is_empty() {
            return Err(bad(path, "has no certificate"));
        }
        Ok(found)
    };
    let client = match &tls.identity {
        None => None,
        Some((certificate, key)) => {
            let key_pem = read(key)?;
            let private = PrivateKey::from_pem(&key_pem).map_err(|_| bad(key, "has no private key"))?;
            Some(ClientCert::new_with_certs(&certificates(certificate)?, private))
        }
    };
    #[expect(deprecated, reason = "ring lacks post-quantum key exchange, and ureq and kube offer it")]
    let provider = rustls::crypto::ring::default_provider();
    Ok(TlsConfig::builder()
        .root_certs(RootCerts::Specific(Arc::new(certificates(&tls.ca)?)))
        .client_cert(client)
        .unversioned_rustls_crypto_provider(Arc::new(provider))
        .build())
}
