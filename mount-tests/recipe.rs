//! The manual, the help and the test suites agree on the options of the production recipe.

use std::fs;
use std::path::Path;

use crate::harness::fencefs;
use crate::shipped::PRESET;

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

#[test]
fn every_recipe_has_the_same_options() {
    let command = "--preset engines --max-wait 1s --require-drive /srv/kv --serve-without-drive";
    let unit = "DRIVE=/srv/kv STORE=/srv/kv/store";
    let unit_options = format!("OPTIONS={}", command.replace(" --require-drive /srv/kv", ""));
    let fstab = command[2..].replace(" --", ",").replace(' ', "=").replace('-', "_");
    let readme = read("README.md").replace("\\\n  ", "");
    let mount =
        readme.lines().find_map(|line| line.strip_prefix("sudo fencefs mount /srv/kv/store /mnt/cache "));
    assert_eq!(mount, Some(command));
    for (text, parts) in [
        (fencefs(["mount", "-h"]).ok(), vec![command]),
        (fencefs(["mount", "--help"]).ok(), vec![&fstab]),
        (read("packaging/pages.rs"), vec![command, &fstab]),
        (read("docs/operators.md"), vec![&unit_options, &fstab]),
        (read("docs/getting-started.md"), vec![unit, &unit_options]),
        (read("packaging/systemd/example.conf"), vec![unit, &unit_options]),
    ] {
        let words = text.split_whitespace().filter(|word| *word != "\\").collect::<Vec<_>>().join(" ");
        for part in parts {
            assert!(words.contains(part), "{part} is not in: {words:.80}");
        }
    }
}

/// The client's and the driver's tests have lists of their own, which must follow the README too.
#[test]
fn every_suite_mounts_with_the_options_of_the_readme() {
    for suite in ["client/tests/mounts.py", "csi/container-tests/host.py"] {
        let source = read(suite);
        for option in [PRESET, "--require-drive="] {
            assert!(source.contains(&format!("\"{option}")), "{suite} lacks {option}");
        }
    }
}
