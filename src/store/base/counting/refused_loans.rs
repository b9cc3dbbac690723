//! Counts, by reason, how often the daemon refused to pass a record's descriptor to a client, which then opens the path.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FdPassingRefusalReason {
    Private,
    Client,
    Attached,
    Unverified,
}

impl FdPassingRefusalReason {
    /// Describes the reason in words, for messages to users.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            FdPassingRefusalReason::Private => {
                "the value was stored without read permission for others, as under umask 077"
            }
            FdPassingRefusalReason::Client => {
                "the client has CAP_DAC_READ_SEARCH or CAP_LEASE, or the daemon cannot see it"
            }
            FdPassingRefusalReason::Attached => "the value is in the attached directory",
            FdPassingRefusalReason::Unverified => "the value's checksum was not verified since a crash",
        }
    }
}

/// The member `refused_loans` of a tenant's status.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FdPassingRefusalCounts {
    private: u64,
    client: u64,
    legacy: u64,
    unverified: u64,
}

impl FdPassingRefusalCounts {
    pub(super) fn count(&mut self, why: FdPassingRefusalReason) {
        match why {
            FdPassingRefusalReason::Private => self.private += 1,
            FdPassingRefusalReason::Client => self.client += 1,
            FdPassingRefusalReason::Attached => self.legacy += 1,
            FdPassingRefusalReason::Unverified => self.unverified += 1,
        }
    }

    /// The reasons for which the daemon has refused at least once to pass a record's descriptor to a client.
    pub(crate) fn reasons(&self) -> impl Iterator<Item = FdPassingRefusalReason> {
        let all = [
            (FdPassingRefusalReason::Private, self.private),
            (FdPassingRefusalReason::Client, self.client),
            (FdPassingRefusalReason::Attached, self.legacy),
            (FdPassingRefusalReason::Unverified, self.unverified),
        ];
        all.into_iter().filter(|(_, count)| *count > 0).map(|(why, _)| why)
    }
}
