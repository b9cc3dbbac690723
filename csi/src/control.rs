//! A client of the mount's control file: one line out, JSON lines back.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};

use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::{Code, Status};

use crate::error::{Result, os_error};

/// One command and its replies. Drop it soon, since an open control file delays the mount's hand-over to a new daemon.
pub(crate) struct ControlExchange<'a> {
    command: &'a str,
    replies: BufReader<File>,
}

impl<'a> ControlExchange<'a> {
    pub(crate) fn send(mut control: File, command: &'a str) -> Result<Self> {
        let written = control.write_all(format!("{command}\n").as_bytes());
        let mut exchange = Self { command, replies: BufReader::new(control) };
        let Err(error) = written else { return Ok(exchange) };
        // A refused command fails the write; the reply says why.
        Err(exchange
            .reply::<Value>()
            .err()
            .unwrap_or_else(|| os_error(format!("cannot send `{command}`"), error)))
    }

    /// Waits for the next reply.
    pub(crate) fn reply<T: DeserializeOwned>(&mut self) -> Result<T> {
        let command = self.command;
        let mut line = String::new();
        self.replies
            .read_line(&mut line)
            .map_err(|e| os_error(format!("fencefs did not answer `{command}`"), e))?;
        let unreadable = |e| Status::unavailable(format!("cannot read the reply to `{command}`: {e}"));
        let reply: Value = serde_json::from_str(&line).map_err(unreadable)?;
        if reply["ok"] != false {
            return serde_json::from_value(reply).map_err(unreadable);
        }
        let code = match reply["error"].as_str() {
            Some("EINVAL") => Code::InvalidArgument,
            Some("ENOSPC") => Code::ResourceExhausted,
            Some("EHOSTUNREACH" | "EBUSY") => Code::Unavailable,
            _ => Code::Internal,
        };
        Err(Status::new(code, format!("`{command}` failed: {}", reply["message"].as_str().unwrap_or(&line))))
    }
}
