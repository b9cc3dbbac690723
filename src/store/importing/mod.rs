//! Copies the values of Mooncake's directories into the store.

pub(crate) mod copying;
pub(crate) mod ranks;
