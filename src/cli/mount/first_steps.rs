//! Tells a person who has just mounted a store its quota, and where to write a key and a command.

use std::io::IsTerminal;

use super::args::MountArgs;
use crate::cli::print;
use crate::cli::shared::control_client;
use crate::config::format_size;
use crate::control::status::Status;
use crate::printable::shell_word;

/// Prints nothing for a script, which may take any output for a result.
pub(super) fn print_on_terminal(args: &MountArgs) {
    if !std::io::stdout().is_terminal() {
        return;
    }
    // A stand-in does not know the store's quota.
    let status = control_client::status::<Status>(&args.mountpoint).ok().filter(|it| it.stand_in.is_none());
    let quota =
        status.map_or(String::new(), |it| format!(" with a quota of {}", format_size(it.quota_bytes)));
    let at = args.mountpoint.display();
    let key = if args.tenant.is_some() { "KEY" } else { "default/KEY" };
    let [key, control] =
        [key, ".fencefs/control"].map(|name| shell_word(&args.mountpoint.join(name)).to_string());
    // The mount has succeeded, even if the terminal has gone.
    drop(print(format!(
        "mounted at {at}{quota}\n  write a key:     echo VALUE > {key}\n  write a command: echo help > {control}; cat {control}\n"
    )));
}
