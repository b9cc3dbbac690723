//! A get, and the counting of hits and misses.

mod batches;
mod get;
mod hottest;
