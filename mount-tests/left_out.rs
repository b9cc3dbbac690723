//! Tells the user of a plain `cargo test` which tests it leaves out.

fn main() {
    // Standard output stays empty, since tools read the output of `--list`.
    eprintln!("\nPlain `cargo test` leaves out:");
    eprintln!("  - the tests on real mounts, and those of the client library and the CSI driver");
    if !cfg!(feature = "failpoints") {
        eprintln!("  - the tests with fail points: crashes, disk errors and the store's simulation");
    }
    eprintln!(
        "A test that lacks root or a program counts as passed, and `-- --show-output` shows its reason."
    );
    eprintln!("`scripts/test` also tests real mounts, and `scripts/test --all` runs everything.\n");
}
