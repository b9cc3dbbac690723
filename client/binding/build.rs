//! Links the system's unwinder, also where Zig links the manylinux wheel and would add its own.
//!
//! Before 3.14, Python's exit ends daemon threads with pthread_exit(3), which unwinds with libgcc_s. A module with another
//! unwinder crashes then, if such a thread is in one of its calls.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // `cc` knows only the host's library.
    if env::var("TARGET") == env::var("HOST")
        && let Ok(output) = Command::new("cc").arg("-print-file-name=libgcc_s.so.1").output()
        && let Ok(path) = str::from_utf8(output.stdout.trim_ascii())
        && Path::new(path).is_absolute()
    {
        println!("cargo::rustc-link-arg-cdylib={path}");
    }
}
