//! A minimal HTTP server for the page `/metrics`. It serves one connection at a time.
//!
//! A readiness probe asks for `/metrics?after-probation`. Versions up to 0.7 ignore the query, so it suits every image.
//!
//! Clients are not trusted: a request is limited in length and time, and only its first line is parsed. There is no
//! authentication, so anybody who can reach the address may read the metrics.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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

struct MetricsRequest {
    head_only: bool,
    after_probation: bool,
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
    address: SocketAddr,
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

    /// The bound address. If port 0 was requested, this has the port that the kernel chose.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts the server's thread, which calls `text` for the body of each reply.
    pub fn serve(self, text: impl Fn() -> String + Send + 'static) -> Result<Scrapes> {
        self.serve_with_readiness_gate(text, || true)
    }

    /// Like [`Listener::serve`], but a probe gets status 503 until `is_over` says that `--probation` has passed.
    pub(crate) fn serve_with_readiness_gate(
        self,
        text: impl Fn() -> String + Send + 'static,
        is_over: impl Fn() -> bool + Send + 'static,
    ) -> Result<Scrapes> {
        let Listener { listener, address } = self;
        let text = move |asked: &MetricsRequest| (!asked.after_probation || is_over()).then(&text);
        let is_stopped = Arc::new(AtomicBool::new(false));
        let ending = Arc::clone(&is_stopped);
        let thread = std::thread::Builder::new()
            .name("fencefs-metrics".into())
            .spawn(move || run_accept_loop(&listener, &ending, &text))
            .map_err(|e| Error::os("cannot start the thread fencefs-metrics", e))?;
        log::info!("metrics are at http://{address}/metrics");
        Ok(Scrapes { address, is_stopped, thread: Some(thread) })
    }
}

impl Drop for Scrapes {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // A connection wakes the thread from accept(2). If connecting fails, the thread ends with the process.
        let woken = TcpStream::connect_timeout(&self.address, limits::SCRAPE_WAIT).is_ok();
        if let Some(thread) = self.thread.take().filter(|_| woken)
            && thread.join().is_err()
        {
            log::error!("the thread that serves metrics panicked");
        }
    }
}

fn run_accept_loop(
    listener: &TcpListener,
    is_stopped: &AtomicBool,
    text: &impl Fn(&MetricsRequest) -> Option<String>,
) {
    loop {
        let accepted = listener.accept();
        if is_stopped.load(Ordering::SeqCst) {
            return;
        }
        match accepted {
            Ok((stream, peer)) => {
                if let Err(e) = serve_connection(stream, text) {
                    log::debug!("a request for metrics from {peer} ended early: {e}");
                }
            }
            Err(e) => {
                // The process may be out of descriptors, so pause before the next accept(2).
                log::warn!("cannot accept a connection for metrics: {e}");
                std::thread::sleep(limits::SCRAPE_RETRY);
            }
        }
    }
}

fn serve_connection(
    mut stream: TcpStream,
    text: &impl Fn(&MetricsRequest) -> Option<String>,
) -> io::Result<()> {
    let deadline = Instant::now() + limits::SCRAPE_WAIT;
    stream.set_write_timeout(Some(limits::SCRAPE_WAIT))?;
    let mut request = Vec::new();
    while !has_complete_http_header(&request) {
        if request.len() >= limits::SCRAPE_BYTES {
            return reply(&mut stream, REQUEST_TOO_LONG, false);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        stream.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        let mut part = [0; 1024];
        match stream.read(&mut part)? {
            0 => return Ok(()),
            _ if left.is_zero() => return Err(io::ErrorKind::TimedOut.into()),
            n => request.extend_from_slice(&part[..n]),
        }
    }
    match parse_request(&request) {
        Ok(asked) => match text(&asked) {
            Some(text) => reply(&mut stream, ("200 OK", &text), asked.head_only),
            None => reply(&mut stream, NOT_READY_YET_REPLY, asked.head_only),
        },
        Err(refusal) => reply(&mut stream, refusal, false),
    }
}

fn has_complete_http_header(request: &[u8]) -> bool {
    request.windows(4).any(|end| end == b"\r\n\r\n") || request.windows(2).any(|end| end == b"\n\n")
}

/// Judges the first line of a request. Returns what it asks for, or else its refusal.
fn parse_request(request: &[u8]) -> Result<MetricsRequest, HttpReply<'static>> {
    let line = request.split(|b| *b == b'\n').next().unwrap_or_default();
    let Ok(line) = std::str::from_utf8(line) else { return Err(BAD_REQUEST) };
    let words: Vec<&str> = line.trim_end_matches('\r').split(' ').collect();
    let [method, target, version] = words[..] else { return Err(BAD_REQUEST) };
    if !version.starts_with("HTTP/1.") {
        return Err(BAD_REQUEST);
    }
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let after_probation = query == "after-probation";
    match method {
        "GET" | "HEAD" if path == "/metrics" => {
            Ok(MetricsRequest { head_only: method == "HEAD", after_probation })
        }
        "GET" | "HEAD" => Err(NOT_FOUND),
        _ => Err(METHOD_NOT_ALLOWED),
    }
}

/// (fuzzing) Parses an HTTP request, and asserts that only a GET or HEAD of `/metrics` is accepted.
#[cfg(any(test, feature = "fuzzing"))]
pub fn judges(request: &[u8]) {
    if has_complete_http_header(request) && parse_request(request).is_ok() {
        assert!(request.starts_with(b"GET /metrics") || request.starts_with(b"HEAD /metrics"));
    }
}

fn reply(stream: &mut TcpStream, (status, body): HttpReply<'_>, head_only: bool) -> io::Result<()> {
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes())?;
    if !head_only {
        stream.write_all(body.as_bytes())?;
    }
    stream.shutdown(std::net::Shutdown::Write)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served() -> Scrapes {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        listener.serve(|| "fencefs_keys 7\n".to_owned()).unwrap()
    }

    fn ask(scrapes: &Scrapes, request: &[u8]) -> String {
        let mut stream = TcpStream::connect(scrapes.address).unwrap();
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
        drop(TcpStream::connect(scrapes.address).unwrap());
        let long = format!("GET /{} HTTP/1.1", "x".repeat(limits::SCRAPE_BYTES - 14));
        assert!(ask(&scrapes, long.as_bytes()).starts_with("HTTP/1.1 431 "));
        assert!(ask(&scrapes, b"GET /metrics HTTP/1.1\r\n\r\n").contains("fencefs_keys 7"));
    }

    #[test]
    fn who_says_nothing_keeps_the_others_waiting_for_a_while_only() {
        let scrapes = served();
        let _silent = TcpStream::connect(scrapes.address).unwrap();
        assert!(ask(&scrapes, b"GET /metrics HTTP/1.1\r\n\r\n").contains("fencefs_keys 7"));
    }

    #[test]
    fn an_address_is_given_back_and_one_that_is_taken_is_named() {
        let scrapes = served();
        let address = scrapes.address;
        let taken = Listener::bind(address).unwrap_err().to_string();
        assert!(
            taken.contains(&address.to_string()) && taken.contains("another process has that port"),
            "{taken}"
        );
        drop(scrapes);
        assert_eq!(Listener::bind(address).unwrap().address(), address);
    }
}
