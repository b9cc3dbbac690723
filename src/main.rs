//! The entry point of the `fencefs` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    // Tests configure the fail points through the environment of the process.
    #[cfg(feature = "failpoints")]
    let _scenario = fail::FailScenario::setup();
    fencefs::cli::main()
}
