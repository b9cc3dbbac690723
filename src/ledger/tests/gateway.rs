//! A mock of etcd's gateway, whose responses the test chooses.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

use super::etcd_server::EtcdServer;

/// A request that the mock has received.
pub(crate) struct Asked {
    pub(crate) path: String,
    pub(crate) token: Option<String>,
    pub(crate) body: Vec<u8>,
}

/// The mock's response to a request.
pub(crate) enum Say {
    /// Sends this HTTP status and body.
    This(u16, String),
    /// Sends half a body, and closes the connection.
    Cut,
    /// Closes the connection without a response.
    Nothing,
}

pub(crate) fn this(status: u16, body: &str) -> Say {
    Say::This(status, body.to_owned())
}

/// The path and the authentication token of each request received.
pub(crate) type Heard = Arc<Mutex<Vec<(String, Option<String>)>>>;

/// Starts a mock that answers each request as `say` decides. Returns its endpoint and its log of requests.
pub(crate) fn serving(say: impl Fn(&Asked) -> Say + Send + 'static) -> (String, Heard) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let heard = Heard::default();
    let noted = Arc::clone(&heard);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            answer(stream.unwrap(), &say, &noted);
        }
    });
    (endpoint, heard)
}

fn answer(stream: TcpStream, say: &impl Fn(&Asked) -> Say, heard: &Heard) {
    let mut lines = BufReader::new(&stream);
    let mut length = 0;
    let mut asked = Asked { path: String::new(), token: None, body: Vec::new() };
    loop {
        let mut line = String::new();
        if lines.read_line(&mut line).unwrap_or(0) == 0 {
            return;
        }
        let line = line.trim_end();
        if asked.path.is_empty() {
            asked.path = line.split(' ').nth(1).unwrap().to_owned();
        } else if let Some((name, value)) = line.split_once(": ") {
            match name.to_ascii_lowercase().as_str() {
                "content-length" => length = value.parse().unwrap(),
                "authorization" => asked.token = Some(value.to_owned()),
                _ => {}
            }
        } else {
            break;
        }
    }
    asked.body = vec![0; length];
    lines.read_exact(&mut asked.body).unwrap();
    heard.lock().push((asked.path.clone(), asked.token.clone()));
    let (status, body, claimed) = match say(&asked) {
        Say::This(status, body) => (status, body.clone(), body.len()),
        Say::Cut => (200, "{\"half".to_owned(), 100),
        Say::Nothing => return,
    };
    let head = format!(
        "HTTP/1.1 {status} X\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: {claimed}\r\nConnection: close\r\n\r\n{body}"
    );
    drop((&stream).write_all(head.as_bytes()));
}

/// A handler that forwards each request to a real etcd.
pub(crate) fn passing_on(server: &EtcdServer) -> impl Fn(&Asked) -> Say + Send + 'static {
    let url = format!("http://{}", server.endpoint());
    let agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().new_agent();
    move |asked| {
        let mut answer = agent.post(format!("{url}{}", asked.path)).send(&asked.body).unwrap();
        Say::This(answer.status().as_u16(), answer.body_mut().read_to_string().unwrap())
    }
}
