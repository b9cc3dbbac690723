//! The ways in which a call to etcd can fail, and the advice that their messages give.

use std::fmt::Display;
use std::time::Duration;

use crate::error::{Error, Kind};

/// Why a call to etcd has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EtcdCallError {
    /// No endpoint has answered for the time `silent`. The call may have taken effect all the same.
    Unreachable { endpoints: Vec<String>, silent: Duration, last: String },
    /// etcd has answered with an error.
    Refused { endpoint: String, code: i64, message: String },
    /// The etcd release is too old for this client's API.
    TooOld { endpoint: String, version: String },
    /// The server is etcd, but its JSON gateway is switched off.
    GatewayOff { endpoint: String },
    /// etcd rejects the user or the password, or the user lacks a permission.
    Auth { endpoint: String, message: String },
    /// The response does not have the form of etcd's responses.
    Garbled { endpoint: String, what: String },
}

/// The kind of error for an invalid value in etcd, or an invalid response from it.
pub(super) const INVALID_DATA_ERROR_KIND: Kind = Kind::Coordinator(libc::EIO);

/// The error for an invalid value in etcd, or an invalid response from it.
pub(super) fn corrupt(what: impl Display) -> Error {
    Error::new(
        INVALID_DATA_ERROR_KIND,
        format!("the ledger in etcd is damaged, or was changed by hand: {what}"),
    )
}

/// gRPC status codes.
pub(super) mod code {
    pub(in super::super) const CANCELLED: i64 = 1;
    pub(in super::super) const INVALID_ARGUMENT: i64 = 3;
    pub(in super::super) const DEADLINE_EXCEEDED: i64 = 4;
    pub(in super::super) const PERMISSION_DENIED: i64 = 7;
    pub(in super::super) const RESOURCE_EXHAUSTED: i64 = 8;
    pub(in super::super) const FAILED_PRECONDITION: i64 = 9;
    pub(in super::super) const UNAVAILABLE: i64 = 14;
    pub(in super::super) const UNAUTHENTICATED: i64 = 16;
}

impl From<EtcdCallError> for Error {
    fn from(failure: EtcdCallError) -> Self {
        let (kind, sentence) = match failure {
            EtcdCallError::Unreachable { endpoints, silent, last } => (
                Kind::Unreachable,
                format!(
                    "no etcd answers at {} (for {} s; last error: {last}): is it running, and does it have \
                     a quorum?",
                    endpoints.join(", "),
                    silent.as_secs()
                ),
            ),
            EtcdCallError::Refused { endpoint, code: code::RESOURCE_EXHAUSTED, message } => (
                Kind::NoSpace,
                format!(
                    "etcd at {endpoint} refuses: {message} (compact and defragment it, then: etcdctl alarm disarm)"
                ),
            ),
            EtcdCallError::Refused { endpoint, message, .. } => {
                (Kind::Coordinator(libc::EREMOTEIO), format!("etcd at {endpoint} refuses: {message}"))
            }
            EtcdCallError::TooOld { endpoint, version } => (
                Kind::Unsupported,
                format!(
                    "etcd at {endpoint} is version {version}: fencefs needs 3.4 or newer in the whole cluster"
                ),
            ),
            EtcdCallError::GatewayOff { endpoint } => (
                Kind::Unsupported,
                format!(
                    "etcd at {endpoint} does not offer its JSON gateway: start it without \
                     --enable-grpc-gateway=false"
                ),
            ),
            EtcdCallError::Auth { endpoint, message } => (
                Kind::AccessDenied,
                format!(
                    "etcd at {endpoint} denies access: {message} (put user and password in \
                     --coordinator-file, and give the user a role that may read and write below the prefix)"
                ),
            ),
            EtcdCallError::Garbled { endpoint, what } => (
                INVALID_DATA_ERROR_KIND,
                format!("the server at {endpoint} does not answer like etcd: {what}"),
            ),
        };
        Error::new(kind, sentence)
    }
}
