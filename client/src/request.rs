//! What a caller can ask for.

use crate::plan::Kind;

/// What to do with a batch of keys. There is one buffer for each key.
#[derive(Debug)]
pub enum Request<B> {
    /// Stores values. A key that has a usable value of the same length keeps it and counts as stored.
    Put(Vec<B>),
    /// Fills the buffers. A value of another length is a miss.
    Get(Vec<B>),
    /// Tells which keys have a value, without counting as a use.
    Contains,
}

/// Every [`Request`], and more. The list may grow.
#[derive(Debug)]
#[non_exhaustive]
pub enum Operation<B> {
    /// As [`Request::Put`].
    Put(Vec<B>),
    /// As [`Request::Get`].
    Get(Vec<B>),
    /// As [`Request::Contains`].
    Contains,
    /// `Contains` on one separate thread for each drive, so that it delays no other lookup.
    BackgroundContains,
    /// Deletes keys. A result is true if the key was there and is now gone from every drive.
    Delete,
    /// Counts a use of each key that is there, without reading it.
    Touch,
}

impl<B> From<Request<B>> for Operation<B> {
    fn from(request: Request<B>) -> Self {
        match request {
            Request::Put(buffers) => Operation::Put(buffers),
            Request::Get(buffers) => Operation::Get(buffers),
            Request::Contains => Operation::Contains,
        }
    }
}

impl<B> Operation<B> {
    pub(crate) fn split(self) -> (Kind, Vec<B>) {
        match self {
            Operation::Put(buffers) => (Kind::Put, buffers),
            Operation::Get(buffers) => (Kind::Get, buffers),
            Operation::Contains => (Kind::Contains, Vec::new()),
            Operation::BackgroundContains => (Kind::BackgroundContains, Vec::new()),
            Operation::Delete => (Kind::Delete, Vec::new()),
            Operation::Touch => (Kind::Touch, Vec::new()),
        }
    }
}
