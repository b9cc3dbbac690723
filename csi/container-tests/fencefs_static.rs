//! The `fencefs` command as an example, which cargo links against the library that it built for the tests. So `scripts/test` gets a
//! static program for the images without compiling everything again.

fn main() -> std::process::ExitCode {
    #[cfg(feature = "failpoints")]
    let _scenario = fail::FailScenario::setup();
    fencefs::cli::main()
}
