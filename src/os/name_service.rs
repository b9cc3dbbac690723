//! Keeps a statically linked program from loading the host's name service modules, which need the host's own C library.

/// Makes look-ups of host names use only `/etc/hosts` and DNS, which glibc has built in, whatever `nsswitch.conf` says.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no crate wraps this function of glibc")]
pub fn use_built_in_services() {
    unsafe extern "C" {
        fn __nss_configure_lookup(
            database: *const libc::c_char,
            services: *const libc::c_char,
        ) -> libc::c_int;
    }
    // SAFETY: the declaration is that of <nss.h>, and both arguments are constant strings that end in NUL.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}
