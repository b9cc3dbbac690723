//! Whether this program could serve a mount that another daemon serves: asked before that one lets go of it. The store is
//! in use, so only its format is read and its disk probed; the coordinator is asked for what a start needs of it.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use super::args::MountArgs;
use super::background::{Line, ending};
use super::{logging, tenants};
use crate::config::Coordinator;
use crate::error::{Error, Kind, Result};
use crate::ledger::EtcdLedger;
use crate::store::StoreRoot;

/// How long a program may take to show that it could serve.
const TRIAL_WAIT: Duration = Duration::from_secs(30);
/// This very program, also when its file was replaced.
pub(super) const OWN_PROGRAM: &str = "/proc/self/exe";

/// An error where a daemon of these arguments would not start.
pub(super) fn run(args: &MountArgs) -> Result<()> {
    StoreRoot::probe_disk(&args.store)?;
    let storage = StoreRoot::look(&args.store)?;
    tenants::read(args)?;
    args.attach(&args.mountpoint)?;
    logging::open_file(args)?;
    match args.coordinator()? {
        Coordinator::Local => Ok(()),
        Coordinator::Etcd(settings) => EtcdLedger::new(&settings)?.try_out(storage),
    }
}

/// Runs a program that is to say whether it could serve.
pub(super) fn ask(mut command: Command) -> Result<()> {
    let failed = |e| Error::os("it cannot be started", e);
    let mut child =
        command.arg("--trial").stdin(Stdio::null()).stdout(Stdio::piped()).spawn().map_err(failed)?;
    let stdout = child.stdout.take().expect("stdout is piped");
    let (sender, receiver) = channel();
    let listen = move || {
        let lines = BufReader::new(stdout).lines().map_while(|line| line.ok());
        let word =
            lines.filter_map(|line| Line::parse(&line)).find(|l| matches!(l, Line::Ready | Line::Failed(_)));
        drop(sender.send(word));
    };
    std::thread::Builder::new().spawn(listen).map_err(failed)?;
    let word = receiver.recv_timeout(TRIAL_WAIT);
    if word.is_err() {
        child.kill().map_err(failed)?;
        return Err(Error::new(
            Kind::NoAnswer,
            format!("its self-check did not finish within {TRIAL_WAIT:?}"),
        ));
    }
    let status = child.wait().map_err(failed)?;
    match word.ok().flatten() {
        Some(Line::Ready) => Ok(()),
        Some(Line::Failed(sentence)) => Err(Error::new(Kind::Invalid, sentence)),
        // The exit code for an invalid command line.
        _ if status.code() == Some(2) => Err(Error::new(
            Kind::Invalid,
            "its self-check refused the mount's options (reload without those that are newer than that version)",
        )),
        _ => Err(Error::new(
            Kind::Invalid,
            format!("its self-check ended without a result ({})", ending(status)),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_shows_whether_it_could_serve() {
        let says = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            ask(command).map_err(|e| e.to_string())
        };
        assert_eq!(says("echo progress x 1; echo ready"), Ok(()));
        assert_eq!(says("echo error: no such store; exit 1"), Err("no such store".to_owned()));
        assert!(says("exit 3").unwrap_err().contains("exit status 3"));
        assert!(says("exit 2").unwrap_err().contains("refused the mount's options"));
        assert!(says("echo usage").is_err());
    }
}
