//! Finds, reads, changes and writes values. From the lowest: `tree`, `hits`, `reader`, `mover`, `attributes`, `editor`,
//! `survivors`, `watch` and `writer`.

pub(crate) mod attributes;
pub(crate) mod editor;
pub(crate) mod hits;
pub(crate) mod mover;
pub(crate) mod reader;
pub(crate) mod survivors;
pub(crate) mod tree;
pub(crate) mod watch;
pub(crate) mod writer;
