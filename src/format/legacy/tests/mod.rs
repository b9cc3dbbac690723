//! (tests) Tests the codec with files that Mooncake wrote, with every kind of damage, and against a second parser.

mod damage;
mod fixtures;
mod mutations;
