//! Writing values: staging, publication, and edits in place.

mod growth;
mod inherit;
pub mod publish;
mod staged;
mod unnamed;

pub use crate::store::attributes::change as attributes;
pub use crate::store::disk::checksum;
pub use crate::store::editing::edit;
