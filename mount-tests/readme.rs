//! The README's session prints exactly what the README shows.

use std::path::Path;

use crate::harness::{BINARY, Builder, can_mount};

#[test]
fn the_session_prints_what_the_readme_shows() {
    if !can_mount() {
        return;
    }
    let (_, rest) = include_str!("../README.md").split_once("```console\n").unwrap();
    let (session, _) = rest.split_once("```").unwrap();
    // The session uses the harness's paths `store` and `mnt`, so a failure leaves no mount behind.
    let m = Builder::new().prepare();
    std::fs::remove_dir(&m.mnt).unwrap();
    let directory = m.mnt.parent().unwrap().display();
    let programs = Path::new(BINARY).parent().unwrap().display();

    let mut printed = String::new();
    for command in session.lines().filter_map(|line| line.strip_prefix("$ ")) {
        printed += &format!("$ {command}\n");
        printed += &m.shell(&format!("cd '{directory}'; PATH='{programs}':$PATH; {command}")).ok();
    }
    assert_eq!(printed, session);
}
