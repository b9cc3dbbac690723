//! Changes tenants, and above them names and directories.

pub(crate) mod namespace;
pub(crate) mod tenants;
