//! Tests of how the etcd client handles errors and invalid responses.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::super::client::Client;
use super::super::failure::EtcdCallError;
use crate::config::{Again, Coordinator, CoordinatorWords, EtcdSettings};
use crate::error::{Error, Kind};
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::tests::gateway::{Asked, Say, serving, this};

fn client(endpoints: &[&str], more: &str) -> Client {
    let mut words: CoordinatorWords = format!("etcd://{}/p", endpoints.join(",")).parse().unwrap();
    words.add_file(more).unwrap();
    let Coordinator::Etcd(settings) = words.coordinator().unwrap() else { panic!("local") };
    Client::new(&settings).unwrap()
}

fn call(client: &Client) -> Result<Value, EtcdCallError> {
    client.call("/v3/kv/txn", &json!({}))
}

/// Returns a local TCP address on which no server listens.
fn nobody() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

#[test]
fn the_next_endpoint_is_asked_until_one_answers() {
    let (good, heard) = serving(|_| this(200, r#"{"header":{}}"#));
    let troubled: [fn(&Asked) -> Say; 12] = [
        |_| Say::Cut,
        |_| Say::Nothing,
        |_| this(503, r#"{"error":"etcdserver: no leader","message":"etcdserver: no leader","code":14}"#),
        |_| this(200, r#"{"error":{"grpc_code":14,"http_code":503,"message":"etcdserver: no leader"}}"#),
        |_| this(500, r#"{"error":"x","message":"etcdserver: leader changed","code":2}"#),
        |_| this(200, "not JSON"),
        |_| this(502, "<html>bad gateway</html>"),
        // Responses from a proxy or another service: a login page, foreign JSON, a redirect and a refusal.
        |_| this(200, "<html>please log in</html>"),
        |_| this(200, r#"{"status":"up"}"#),
        |_| this(302, ""),
        |_| this(403, "<html>forbidden</html>"),
        // One member whose gateway is off.
        |asked| match asked.path.as_str() {
            "/version" => this(200, r#"{"etcdserver":"3.4.23","etcdcluster":"3.4.0"}"#),
            _ => this(404, "404 page not found"),
        },
    ];
    for (n, trouble) in troubled.into_iter().enumerate() {
        let (bad, asked) = serving(trouble);
        let client = client(&[&bad, &nobody(), &good], "");
        assert_eq!(call(&client), Ok(json!({"header": {}})), "{n}");
        assert!(!asked.lock().is_empty());
        // The endpoint that answered is tried first from now on.
        asked.lock().clear();
        call(&client).unwrap();
        assert!(asked.lock().is_empty(), "{n}");
    }
    assert_eq!(heard.lock().len(), 24);
}

/// A learner refuses every call, with another error code since etcd 3.6. It refuses authentication too, which must not be
/// taken to mean that the cluster has authentication turned off.
#[test]
fn a_learner_is_passed_over_whatever_its_version() {
    const TEXT: &str = "etcdserver: rpc not supported for learner";
    for (status, answer) in [
        (503, json!({ "error": TEXT, "message": TEXT, "code": 14 })),
        (400, json!({ "code": 9, "message": TEXT, "details": [] })),
    ] {
        let (learner, asked) = serving(move |_| this(status, &answer.to_string()));
        let (good, _) = serving(|asked| match (asked.path.as_str(), asked.token.as_deref()) {
            ("/v3/auth/authenticate", None) => this(200, r#"{"header":{},"token":"t.1"}"#),
            (_, Some("t.1")) => this(200, r#"{"header":{}}"#),
            _ => this(401, r#"{"message":"etcdserver: invalid auth token","code":16}"#),
        });
        let client = client(&[&learner, &good], "user=u\npassword=p");
        assert_eq!(call(&client), Ok(json!({"header": {}})), "{status}");
        assert_eq!(asked.lock().len(), 1, "once, and then the one that answers");
        let alone = call(&self::client(&[&learner], "")).unwrap_err();
        assert!(
            matches!(&alone, EtcdCallError::Unreachable { last, .. } if last.contains("learner")),
            "{alone:?}"
        );
    }
}

#[test]
fn nobody_there_is_an_error_that_names_everybody() {
    let one = nobody();
    let two = nobody();
    let client = client(&[&one, &two], "");
    let failure = call(&client).unwrap_err();
    assert!(
        matches!(&failure, EtcdCallError::Unreachable { endpoints, .. } if *endpoints == [one.clone(), two])
    );
    let e = Error::from(failure);
    assert_eq!(e.kind(), Kind::Unreachable);
    assert!(e.to_string().contains(&one) && e.to_string().contains("quorum"), "{e}");
    // The second call fails without waiting, since the cluster is known to be unreachable.
    let began = std::time::Instant::now();
    call(&client).unwrap_err();
    assert!(began.elapsed() < crate::config::limits::ETCD_PATIENCE);
}

#[test]
fn what_etcd_will_not_do_is_not_asked_twice() {
    for (status, answer, kind) in [
        (
            400,
            r#"{"error":"etcdserver: key is not provided","message":"etcdserver: key is not provided","code":3}"#,
            Kind::Coordinator(libc::EREMOTEIO),
        ),
        (
            429,
            r#"{"error":"x","message":"etcdserver: mvcc: database space exceeded","code":8}"#,
            Kind::NoSpace,
        ),
        (403, r#"{"error":"x","message":"etcdserver: permission denied","code":7}"#, Kind::AccessDenied),
        (
            200,
            r#"{"error":{"code":11,"message":"etcdserver: mvcc: required revision has been compacted"}}"#,
            Kind::Coordinator(libc::EREMOTEIO),
        ),
    ] {
        let (endpoint, heard) = serving(move |_| this(status, answer));
        let failure = call(&client(&[&endpoint, &endpoint], "")).unwrap_err();
        let e = Error::from(failure);
        assert_eq!(e.kind(), kind, "{e}");
        assert!(e.to_string().contains(&endpoint), "{e}");
        assert_eq!(heard.lock().len(), 1, "{answer}");
    }
}

/// A proxy's HTML page and etcd's plain-text refusal are each reported in one short line.
#[test]
fn what_is_no_etcd_is_named_at_once_and_in_brief() {
    let page = format!("<html>\n<h1>Forbidden</h1>\n{}</html>", "<br>\n".repeat(10_000));
    for (status, said, word) in [
        (400, "Client sent an HTTP request to an HTTPS server.\n", "HTTPS server."),
        (403, page.as_str(), "<html> <h1>Forbidden</h1> <br>"),
    ] {
        let said = said.to_owned();
        let (endpoint, heard) = serving(move |_| this(status, &said));
        let e = Error::from(call(&client(&[&endpoint], "")).unwrap_err());
        assert_eq!(e.kind(), Kind::Coordinator(libc::EREMOTEIO));
        let text = e.to_string();
        assert!(text.contains(word) && text.contains(&endpoint) && text.len() < 500, "{text}");
        assert!(!text.contains('\n'));
        assert_eq!(heard.lock().len(), 1);
    }
}

#[test]
fn a_gateway_that_is_not_there_is_told_from_an_old_etcd() {
    for (version, kind, word) in [
        (
            this(200, r#"{"etcdserver":"3.4.23","etcdcluster":"3.4.0"}"#),
            Kind::Unsupported,
            "enable-grpc-gateway",
        ),
        (this(200, r#"{"etcdserver":"3.3.25","etcdcluster":"3.3.0"}"#), Kind::Unsupported, "3.4 or newer"),
        (this(404, "what?"), Kind::Coordinator(libc::EIO), "neither"),
    ] {
        let version = Mutex::new(Some(version));
        let (endpoint, _) = serving(move |asked| match asked.path.as_str() {
            "/version" => version.lock().take().unwrap(),
            _ => this(404, "404 page not found"),
        });
        let e = Error::from(call(&client(&[&endpoint], "")).unwrap_err());
        assert_eq!(e.kind(), kind, "{e}");
        assert!(e.to_string().contains(word) && e.to_string().contains(&endpoint), "{e}");
    }
}

#[test]
fn a_token_that_ran_out_is_renewed_and_a_wrong_password_is_said() {
    let (endpoint, heard) = serving(|asked| match (asked.path.as_str(), asked.token.as_deref()) {
        ("/v3/auth/authenticate", None) => this(200, r#"{"header":{},"token":"t.1"}"#),
        (_, Some("t.1")) => this(200, r#"{"header":{}}"#),
        _ => this(401, r#"{"error":"x","message":"etcdserver: invalid auth token","code":16}"#),
    });
    let with_user = client(&[&endpoint], "user=u\npassword=p");
    call(&with_user).unwrap();
    call(&with_user).unwrap();
    let tokens: Vec<_> = heard.lock().iter().map(|(_, token)| token.clone()).collect();
    assert_eq!(tokens, [None, None, Some("t.1".into()), Some("t.1".into())]);
    let e = Error::from(call(&client(&[&endpoint], "")).unwrap_err());
    assert_eq!(e.kind(), Kind::AccessDenied);
    assert!(e.to_string().contains("requires a user"), "{e}");

    let (endpoint, _) = serving(|asked| match asked.path.as_str() {
        "/v3/auth/authenticate" => this(
            400,
            r#"{"message":"etcdserver: authentication failed, invalid user ID or password","code":3}"#,
        ),
        _ => this(400, r#"{"message":"etcdserver: user name is empty","code":3}"#),
    });
    let e = Error::from(call(&client(&[&endpoint], "user=u\npassword=secret")).unwrap_err());
    assert_eq!(e.kind(), Kind::AccessDenied);
    assert!(e.to_string().contains("invalid user ID") && !e.to_string().contains("secret"), "{e}");
}

/// The client picks up a new password from the coordinator file, without a restart of the daemon.
#[test]
fn a_password_that_was_changed_is_read_again() {
    let is_changed = Arc::new(AtomicBool::new(false));
    let changed = Arc::clone(&is_changed);
    let (endpoint, _) = serving(move |asked| {
        let is_new = changed.load(Ordering::SeqCst);
        let (good, token) = if is_new { ("new", "t.2") } else { ("old", "t.1") };
        let says = String::from_utf8_lossy(&asked.body).contains(&format!("\"{good}\""));
        match (asked.path.as_str(), asked.token.as_deref()) {
            ("/v3/auth/authenticate", _) if says => {
                this(200, &json!({ "header": {}, "token": token }).to_string())
            }
            ("/v3/auth/authenticate", _) => this(
                400,
                r#"{"message":"etcdserver: authentication failed, invalid user ID or password","code":3}"#,
            ),
            (_, Some(said)) if said == token => this(200, r#"{"header":{}}"#),
            _ => this(401, r#"{"message":"etcdserver: invalid auth token","code":16}"#),
        }
    });
    let file = Arc::new(Mutex::new("user=u\npassword=old".to_owned()));
    let read = {
        let file = Arc::clone(&file);
        move || {
            let mut words: CoordinatorWords = format!("etcd://{endpoint}/p").parse()?;
            words.add_file(&*file.lock())?;
            words.coordinator()
        }
    };
    let Coordinator::Etcd(settings) = read().unwrap() else { panic!("local") };
    let client = Client::new(&EtcdSettings { again: Some(Again::new(read)), ..settings }).unwrap();
    call(&client).unwrap();
    is_changed.store(true, Ordering::SeqCst);
    let e = Error::from(call(&client).unwrap_err());
    assert_eq!(e.kind(), Kind::AccessDenied, "{e}");
    *file.lock() = "user=u\npassword=new".to_owned();
    call(&client).unwrap();
}

#[test]
fn certificates_that_are_none_are_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ca.pem");
    std::fs::write(&file, "no certificate").unwrap();
    for (ca, kind) in [(file.clone(), Kind::Invalid), (dir.path().join("none"), Kind::NotFound)] {
        let mut words: CoordinatorWords = "etcd://h:1/p".parse().unwrap();
        words.add_file(format!("ca={}", ca.display())).unwrap();
        let Coordinator::Etcd(settings) = words.coordinator().unwrap() else { panic!("local") };
        let e = Client::new(&settings).unwrap_err();
        assert_eq!(e.kind(), kind);
        assert!(e.to_string().contains(ca.to_str().unwrap()), "{e}");
    }
}

/// A real etcd with its gateway switched off.
#[test]
fn an_etcd_without_its_gateway_is_named() {
    let Some(server) = EtcdServer::start(&["--enable-grpc-gateway=false"]) else { return };
    let settings = EtcdSettings { prefix: "p".into(), ..server.settings() };
    let e = Error::from(call(&Client::new(&settings).unwrap()).unwrap_err());
    assert_eq!(e.kind(), Kind::Unsupported);
    assert!(e.to_string().contains("enable-grpc-gateway"), "{e}");
}
