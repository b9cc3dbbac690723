//! The cases of mount-tests/cases.md about files and directories.

mod attributes;
mod data;
mod directories;
mod names;
mod publish;
mod tools;
