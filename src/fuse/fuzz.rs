//! Fuzz targets for the bytes that the mount parses. They exist in tests and with the feature `fuzzing`.

use super::inodes::places;
use super::takeover::take::ConnectionInfo;
use crate::control::ioctl;
use crate::os::acl::Acl;

/// Fuzzes the parser of access control lists.
pub fn acl(bytes: &[u8]) {
    if let Ok(acl) = Acl::parse(bytes) {
        assert_eq!(Acl::parse(&acl.encode()).expect("it was made here"), acl);
        assert!(acl.to_mode_bits() <= 0o777);
    }
}

/// Fuzzes the parsers of ioctl arguments.
pub fn ioctl(bytes: &[u8]) {
    ioctl::fuzz_parse(bytes);
    crate::control::load_ioctls::fuzz_parse(bytes);
}

/// Fuzzes the parsers of what a daemon gets at a takeover: the connection's description and the list of inode numbers.
pub fn handed(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(handed) = text.parse::<ConnectionInfo>() {
        assert_eq!(handed.to_string().parse::<ConnectionInfo>().expect("it was made here"), handed);
    }
    places::check_journal_round_trip(text);
}
