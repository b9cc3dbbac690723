//! The `fencefs-csi` program.

fn main() -> std::process::ExitCode {
    fencefs_csi_driver::run()
}
