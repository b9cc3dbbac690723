//! A minimal HTTP server for the page `/metrics`. Each client has a thread, so none waits for another.
//!
//! A readiness probe asks for `/metrics?after-probation`.
//!
//! Clients are not trusted: their number, and the length and time of a request, are limited.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::config::limits;
use crate::error::{Error, Result};

/// The status and the body of a reply.
type HttpReply<'a> = (&'a str, &'a str);

const BAD_REQUEST: HttpReply = ("400 Bad Request", "this is not a valid HTTP request\n");
const NOT_FOUND: HttpReply = ("404 Not Found", "the metrics are at /metrics\n");
const METHOD_NOT_ALLOWED: HttpReply = ("405 Method Not Allowed", "only GET and HEAD are supported\n");
const NOT_READY_YET_REPLY: HttpReply =
    ("503 Service Unavailable", "the daemon has not yet served for the time of --probation\n");
const REQUEST_TOO_LONG: HttpReply = ("431 Request Header Fields Too Large", "the request is too long\n");

/// The most clients that are served at once. A further one displaces another.
const MAX_CLIENTS: usize = 32;
/// How long a client may take to receive the whole page.
const REPLY_TIME: Duration = Duration::from_secs(60);

/// What a client has asked for.
pub(crate) struct MetricsRequest<'a> {
    head_only: bool,
    /// Whether the page is wanted only once `--probation` has passed.
    pub(crate) after_probation: bool,
    /// The token of the header `Authorization: Bearer`.
    pub(crate) token: Option<&'a str>,
}

/// Makes the page for a request. `None` means that the daemon is not ready.
type Page = dyn Fn(&MetricsRequest<'_>) -> Option<String> + Send + Sync;

struct Client {
    stream: TcpStream,
    has_asked: AtomicBool,
}

impl Client {
    /// Ends the connection, and with it the client's thread.
    fn disconnect(&self) {
        if let Err(e) = self.stream.shutdown(Shutdown::Both) {
            log::debug!("a client of the metrics has left already: {e}");
        }
    }
}

/// A socket that is bound to the metrics address, but is not served yet.
#[derive(Debug)]
pub struct Listener {
    listener: TcpListener,
    address: SocketAddr,
}

/// The running metrics server. Dropping it stops the server.
#[derive(Debug)]
pub struct Scrapes {
    listener: Arc<TcpListener>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// Binds a TCP listener. `[::]` means every address of the host, so on a kernel without IPv6 it means `0.0.0.0`.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    match TcpListener::bind(address) {
        Err(e) if address.ip().is_unspecified() && e.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))
        }
        bound => bound,
    }
}

impl Listener {
    /// Binds the address.
    ///
    /// # Errors
    /// The error of the operating system, with the address in its message.
    pub fn bind(address: SocketAddr) -> Result<Listener> {
        let taken = listen(address).and_then(|listener| {
            let address = listener.local_addr()?;
            Ok(Listener { listener, address })
        });
        taken.map_err(|e| {
            let advice = match e.kind() {
                io::ErrorKind::AddrInUse => " (another process has that port: give another one)",
                io::ErrorKind::AddrNotAvailable => " (this machine has no such address)",
                _ => "",
            };
            Error::os(format!("cannot listen for metrics on {address}{advice}"), e)
        })
    }

    /// Starts the server's thread.
    pub(crate) fn serve(
        self,
        page: impl Fn(&MetricsRequest<'_>) -> Option<String> + Send + Sync + 'static,
    ) -> Result<Scrapes> {
        let listener = Arc::new(self.listener);
        let is_stopped = Arc::new(AtomicBool::new(false));
        let (accepting, ending) = (Arc::clone(&listener), Arc::clone(&is_stopped));
        let thread = std::thread::Builder::new()
            .name("fencefs-metrics".into())
            .spawn(move || run_accept_loop(&accepting, &ending, Arc::new(page)))
            .map_err(|e| Error::os("cannot start the thread fencefs-metrics", e))?;
        log::info!("metrics are at http://{}/metrics", self.address);
        Ok(Scrapes { listener, is_stopped, thread: Some(thread) })
    }
}

impl Drop for Scrapes {
    /// Frees the address, and waits for no client.
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // A shutdown wakes the thread from accept(2). If that fails, the thread ends with the process.
        let woken = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both).is_ok();
        if let Some(thread) = self.thread.take().filter(|_| woken)
            && thread.join().is_err()
        {
            log::error!("the thread that serves metrics panicked");
        }
    }
}

fn run_accept_loop(listener: &TcpListener, is_stopped: &AtomicBool, page: Arc<Page>) {
    let mut clients = Vec::new();
    loop {
        let accepted = listener.accept();
        if is_stopped.load(Ordering::SeqCst) {
            return clients
                .iter()
                .filter_map(Weak::upgrade)
                .for_each(|client: Arc<Client>| client.disconnect());
        }
        make_room_for_client(&mut clients);
        match accepted.and_then(|(stream, _)| start_client_thread(stream, Arc::clone(&page))) {
            Ok(client) => clients.push(client),
            Err(e) => {
                // The process may be out of descriptors, so pause before the next accept(2).
                log::warn!("cannot accept a connection for metrics: {e}");
                std::thread::sleep(limits::SCRAPE_RETRY);
            }
        }
    }
}

/// At the limit, disconnects the oldest client that has sent no request, or else the oldest of all.
fn make_room_for_client(clients: &mut Vec<Weak<Client>>) {
    clients.retain(|client| client.strong_count() > 0);
    if clients.len() < MAX_CLIENTS {
        return;
    }
    let is_silent =
        |client: &Weak<Client>| client.upgrade().is_none_or(|it| !it.has_asked.load(Ordering::Relaxed));
    let displaced = clients.remove(clients.iter().position(is_silent).unwrap_or(0));
    if let Some(client) = displaced.upgrade() {
        client.disconnect();
    }
}

fn start_client_thread(stream: TcpStream, page: Arc<Page>) -> io::Result<Weak<Client>> {
    let client = Arc::new(Client { stream, has_asked: AtomicBool::new(false) });
    let known = Arc::downgrade(&client);
    std::thread::Builder::new().name("fencefs-scrape".into()).spawn(move || {
        if let Err(e) = serve_client(&client, &*page) {
            log::debug!("a request for metrics ended early: {e}");
        }
    })?;
    Ok(known)
}

/// The time until `deadline`, or an error if it has passed.
fn time_left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(left) }
}

fn serve_client(client: &Client, page: &Page) -> io::Result<()> {
    let mut stream = &client.stream;
    let deadline = Instant::now() + limits::SCRAPE_WAIT;
    let mut request = Vec::new();
    while !has_complete_http_header(&request) {
        if request.len() >= limits::SCRAPE_BYTES {
            return reply(stream, REQUEST_TOO_LONG);
        }
        stream.set_read_timeout(Some(time_left(deadline)?))?;
        let mut part = [0; 1024];
        match stream.read(&mut part)? {
            0 => return Ok(()),
            n => request.extend_from_slice(&part[..n]),
        }
    }
    client.has_asked.store(true, Ordering::Relaxed);
    let asked = match parse_request(&request) {
        Ok(asked) => asked,
        Err(refusal) => return reply(stream, refusal),
    };
    let text = page(&asked);
    let answer = text.as_deref().map_or(NOT_READY_YET_REPLY, |text| ("200 OK", text));
    if asked.head_only { send_and_close(stream, &[&head_of(answer)]) } else { reply(stream, answer) }
}

fn has_complete_http_header(request: &[u8]) -> bool {
    request.windows(4).any(|end| end == b"\r\n\r\n") || request.windows(2).any(|end| end == b"\n\n")
}

/// Judges a request. Returns what it asks for, or else its refusal.
fn parse_request(request: &[u8]) -> Result<MetricsRequest<'_>, HttpReply<'static>> {
    let mut lines = request.split(|b| *b == b'\n').map(str::from_utf8);
    let Some(Ok(line)) = lines.next() else { return Err(BAD_REQUEST) };
    let words: Vec<&str> = line.trim_end_matches('\r').split(' ').collect();
    let [method, target, version] = words[..] else { return Err(BAD_REQUEST) };
    if !version.starts_with("HTTP/1.") {
        return Err(BAD_REQUEST);
    }
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let after_probation = query == "after-probation";
    match method {
        "GET" | "HEAD" if path == "/metrics" => {
            let token = lines.flatten().find_map(bearer_token);
            Ok(MetricsRequest { head_only: method == "HEAD", after_probation, token })
        }
        "GET" | "HEAD" => Err(NOT_FOUND),
        _ => Err(METHOD_NOT_ALLOWED),
    }
}

fn bearer_token(header: &str) -> Option<&str> {
    let (name, value) = header.split_once(':')?;
    let (scheme, token) = value.trim().split_once(' ')?;
    (name.eq_ignore_ascii_case("authorization") && scheme.eq_ignore_ascii_case("bearer"))
        .then_some(token.trim())
}

/// (fuzzing) Parses an HTTP request, and asserts that only a GET or HEAD of `/metrics` is accepted.
#[cfg(any(test, feature = "fuzzing"))]
pub fn judges(request: &[u8]) {
    if has_complete_http_header(request) && parse_request(request).is_ok() {
        assert!(request.starts_with(b"GET /metrics") || request.starts_with(b"HEAD /metrics"));
    }
}

fn reply(stream: &TcpStream, (status, body): HttpReply<'_>) -> io::Result<()> {
    send_and_close(stream, &[&head_of((status, body)), body])
}

fn head_of((status, body): HttpReply<'_>) -> String {
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n",
        body.len()
    )
}

fn send_and_close(mut stream: &TcpStream, parts: &[&str]) -> io::Result<()> {
    let deadline = Instant::now() + REPLY_TIME;
    for part in parts {
        let mut rest = part.as_bytes();
        while !rest.is_empty() {
            stream.set_write_timeout(Some(time_left(deadline)?))?;
            rest = &rest[stream.write(rest)?..];
        }
    }
    stream.shutdown(Shutdown::Write)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served() -> Scrapes {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        listener.serve(|_| Some("fencefs_keys 7\n".to_owned())).unwrap()
    }

    fn ask(scrapes: &Scrapes, request: &[u8]) -> String {
        let mut stream = TcpStream::connect(scrapes.listener.local_addr().unwrap()).unwrap();
        stream.write_all(request).unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn the_page_is_what_is_asked_for() {
        let scrapes = served();
        for request in ["GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n", "GET /metrics?a=b HTTP/1.0\n\n"] {
            let text = ask(&scrapes, request.as_bytes());
            assert!(text.starts_with("HTTP/1.1 200 OK\r\n"), "{text}");
            assert!(
                text.contains("Content-Type: text/plain; version=0.0.4")
                    && text.contains("Content-Length: 15\r\n")
            );
            assert!(text.ends_with("\r\n\r\nfencefs_keys 7\n"), "{text}");
        }
        let head = ask(&scrapes, b"HEAD /metrics HTTP/1.1\r\n\r\n");
        assert!(head.contains("Content-Length: 15\r\n") && head.ends_with("\r\n\r\n"), "{head}");
    }

    #[test]
    fn everything_else_is_refused() {
        let scrapes = served();
        for (request, status) in [
            ("GET / HTTP/1.1\r\n\r\n", "404"),
            ("GET /metrics/../etc HTTP/1.1\r\n\r\n", "404"),
            ("POST /metrics HTTP/1.1\r\n\r\n", "405"),
            ("GET /metrics\r\n\r\n", "400"),
            ("GET  /metrics HTTP/1.1\r\n\r\n", "400"),
            ("\u{e9}\n\n", "400"),
            ("GET /metrics SPDY/3\r\n\r\n", "400"),
        ] {
            let text = ask(&scrapes, request.as_bytes());
            assert!(text.starts_with(&format!("HTTP/1.1 {status} ")), "{request:?}: {text}");
            assert!(!text.contains("fencefs_keys"), "{request:?}");
        }
        // The server still works after a client that left without a request, and after an overlong request.
        drop(TcpStream::connect(scrapes.listener.local_addr().unwrap()).unwrap());
        let long = format!("GET /{} HTTP/1.1", "x".repeat(limits::SCRAPE_BYTES - 14));
        assert!(ask(&scrapes, long.as_bytes()).starts_with("HTTP/1.1 431 "));
        assert!(ask(&scrapes, b"GET /metrics HTTP/1.1\r\n\r\n").contains("fencefs_keys 7"));
    }

    #[test]
    fn neither_a_client_nor_the_stop_waits_for_a_client() {
        let (release, held) = std::sync::mpsc::channel::<()>();
        let (entered, has_entered) = std::sync::mpsc::channel();
        let held = parking_lot::Mutex::new(held);
        let page = move |asked: &MetricsRequest<'_>| {
            if asked.token == Some("slow") {
                entered.send(()).unwrap();
                held.lock().recv().unwrap();
            }
            Some("fencefs_keys 7\n".to_owned())
        };
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.address;
        let scrapes = listener.serve(page).unwrap();
        let mut slow = TcpStream::connect(address).unwrap();
        slow.write_all(b"GET /metrics HTTP/1.1\r\nauthorization: Bearer slow\r\n\r\n").unwrap();
        has_entered.recv().unwrap();
        let _silent: Vec<_> = (0..2 * MAX_CLIENTS).map(|_| TcpStream::connect(address).unwrap()).collect();
        assert!(ask(&scrapes, b"GET /metrics HTTP/1.1\r\n\r\n").contains("fencefs_keys 7"));
        drop(scrapes);
        assert_eq!(slow.read(&mut [0]).unwrap(), 0);
        release.send(()).unwrap();
    }

    #[test]
    fn an_address_is_given_back_and_one_that_is_taken_is_named() {
        let scrapes = served();
        let address = scrapes.listener.local_addr().unwrap();
        let taken = Listener::bind(address).unwrap_err().to_string();
        assert!(
            taken.contains(&address.to_string()) && taken.contains("another process has that port"),
            "{taken}"
        );
        drop(scrapes);
        assert_eq!(Listener::bind(address).unwrap().address, address);
    }
}
