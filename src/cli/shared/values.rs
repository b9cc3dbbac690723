//! Parsers for the values that several commands take.
//!
//! # Values of options (docs/reference/cli.md)
//!
//! Besides [sizes and times](../cli.md#values), options take these forms:
//!
//! - A percentage is a number from 1 to 100, with or without `%`.
//! - Permission bits are octal, such as `0750`.
//! - An address is `HOST:PORT`, or `:PORT` for every address of the machine.
//! - In a choice such as `lru-chain`, you may write `_` for `-`.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use crate::error::Result;
use crate::key::Tenant;

/// A clap parser that accepts one of these names, leniently spelled (such as `_` for `-`), and returns its value.
#[derive(Clone, Copy)]
pub(in crate::cli) struct NamedChoiceParser<T: 'static>(pub(in crate::cli) &'static [(&'static str, T)]);

impl<T: Copy + Send + Sync + 'static> TypedValueParser for NamedChoiceParser<T> {
    type Value = T;

    fn parse_ref(&self, of: &clap::Command, arg: Option<&clap::Arg>, text: &OsStr) -> Result<T, clap::Error> {
        let known = PossibleValuesParser::new(self.0.iter().map(|(name, _)| *name));
        let found = text.to_str().and_then(|text| crate::config::named(text, self.0)).map(|(_, value)| value);
        found.ok_or_else(|| known.parse_ref(of, arg, text).expect_err("it is none of the names"))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.0.iter().map(|(name, _)| PossibleValue::new(*name))))
    }
}

pub(in crate::cli) fn parse_tenant(text: &str) -> Result<Tenant> {
    Tenant::new(text.as_bytes())
}
