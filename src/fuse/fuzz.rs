//! (tests, feature `fuzzing`) What programs hand to the mount as bytes.

use super::inodes::places;
use super::takeover::take::ConnectionInfo;
use crate::control::ioctl;
use crate::os::acl::Acl;

/// An access control list.
pub fn acl(bytes: &[u8]) {
    if let Ok(acl) = Acl::parse(bytes) {
        assert_eq!(Acl::parse(&acl.encode()).expect("it was made here"), acl);
        assert!(acl.to_mode_bits() <= 0o777);
    }
}

/// The argument of an ioctl.
pub fn ioctl(bytes: &[u8]) {
    ioctl::parses(bytes);
    crate::control::load_ioctls::parses(bytes);
}

/// What a daemon is told of the connection that it takes over, and what the last one wrote down.
pub fn handed(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(handed) = text.parse::<ConnectionInfo>() {
        assert_eq!(handed.to_string().parse::<ConnectionInfo>().expect("it was made here"), handed);
    }
    places::rewrites(text);
}
