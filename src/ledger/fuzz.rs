//! Fuzz targets for the parsers of the ledger's rows and of etcd's responses.

use super::row;
use super::rules::Member;

/// Parses `bytes` as each kind of JSON row in a ledger's file.
pub fn row(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(request) = row::to_request(7, text) {
        let again = row::to_request(7, &row::request_to_text(&request)).expect("it was made here");
        assert_eq!(again, request);
    }
    drop(row::from_text::<Member>(text));
}

/// Parses `bytes` as the body of a response from etcd.
pub fn etcd(bytes: &[u8]) {
    super::etcd::fuzz(bytes);
}
