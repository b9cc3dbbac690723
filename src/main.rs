//! The entry point of the `fencefs` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    // A static build sets this feature only for the program, and not for the library.
    #[cfg(all(target_feature = "crt-static", target_env = "gnu"))]
    fencefs::use_built_in_services();
    // Tests configure the fail points through the environment of the process.
    #[cfg(feature = "failpoints")]
    let _scenario = fail::FailScenario::setup();
    fencefs::cli::main()
}
