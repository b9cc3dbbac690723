//! The production recipe: the manual, the help and the test suites agree on it, and it holds at every boot.

use std::fs;
use std::path::Path;

use crate::harness::fencefs;
use crate::host::on_a_host;
use crate::shipped::PRESET;

const MOUNT: &str = "sudo fencefs mount /srv/kv/store /mnt/cache ";

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// The README's commands for an engine, with each command's continued lines joined.
fn readme_block() -> String {
    let readme = read("README.md").replace("\\\n  ", "");
    let (_, section) = readme.split_once("## With an engine").unwrap();
    section.split("```").nth(1).unwrap().strip_prefix("sh\n").unwrap().to_owned()
}

/// The options of the README's mount command.
fn readme_options() -> String {
    readme_block().lines().find_map(|line| line.strip_prefix(MOUNT)).unwrap().to_owned()
}

/// The README's recipe, as the user `nobody` would type it.
pub(crate) struct Recipe {
    /// Everything before the engine's own command.
    pub(crate) commands: String,
    /// The one command of those that a boot repeats.
    mount: String,
    /// Where the engine keeps its files.
    pub(crate) directory: String,
}

impl Recipe {
    /// The recipe with the paths of [`on_a_host`].
    pub(crate) fn on_a_host() -> Recipe {
        let block = readme_block()
            .replace("/srv/kv", "$W/disk")
            .replace("/mnt/cache", "$R")
            .replace("/etc/", "$W/etc/");
        let (commands, engine) = block.split_once("vllm serve").unwrap();
        let functions = r#"sudo() { "$@"; }; fencefs() { $F "$@"; }; id() { command id "$@" nobody; }"#;
        Recipe {
            commands: format!("{functions}\n{commands}"),
            mount: commands.lines().find(|line| line.contains("fencefs mount")).unwrap().to_owned(),
            directory: engine.split('"').find(|word| word.starts_with("$R")).unwrap().to_owned(),
        }
    }
}

/// A text's words with single spaces between them, so that line breaks do not matter.
fn words(text: &str) -> String {
    text.split_whitespace().filter(|word| *word != "\\").collect::<Vec<_>>().join(" ")
}

#[test]
fn every_recipe_has_the_same_options() {
    let command = readme_options();
    let unit = "DRIVE=/srv/kv STORE=/srv/kv/store";
    let unit_options = format!("OPTIONS={}", command.replace(" --require-drive /srv/kv", ""));
    let fstab = command[2..].replace(" --", ",").replace(' ', "=").replace('-', "_");
    // A copy of the example must start as it is, so only its comment names the tenants file.
    let (example_options, tenants) = unit_options.split_at(unit_options.find(" --tenants ").unwrap());
    for (text, parts) in [
        (fencefs(["mount", "-h"]).ok(), vec![&*command]),
        (fencefs(["mount", "--help"]).ok(), vec![&fstab]),
        (read("packaging/pages.rs"), vec![&command, &fstab]),
        (read("docs/operators.md"), vec![&unit_options, &fstab]),
        (read("docs/getting-started.md"), vec![unit, &unit_options]),
        (read("packaging/systemd/example.conf"), vec![unit, example_options, tenants]),
    ] {
        let words = words(&text);
        for part in parts {
            assert!(words.contains(part), "{part} is not in: {words:.80}");
        }
    }
}

/// The suites have lists of their own. An option that is new in the README must join them, or the exceptions here and in
/// docs/dev/testing.md.
#[test]
fn every_suite_mounts_with_the_options_of_the_readme_except_those_of_the_stand_in() {
    let exceptions = ["serve-without-drive", "tenants"];
    let options = format!(" {}", readme_options());
    let is_excepted = |option: &&str| exceptions.contains(&option.split(' ').next().unwrap());
    let shared: Vec<&str> = options.split(" --").skip(1).filter(|option| !is_excepted(option)).collect();
    let spelled =
        shared.iter().map(|option| format!("--{}", option.replace(' ', "=").replace("/srv/kv", "")));
    assert_eq!(spelled.collect::<Vec<_>>(), ["--preset=engines", "--require-drive="]);
    let expected = [PRESET, "--require-drive="];
    for suite in ["client/tests/mounts.py", "csi/container-tests/host.py"] {
        let source = read(suite);
        for option in expected {
            assert!(source.contains(&format!("\"{option}")), "{suite} lacks {option}");
        }
    }
}

/// `engine` and `stranger` run a command as the engine's user and as another one. `shut_down` leaves the drive unmounted.
const BOOTS: &str = r#"
engine() { setpriv --reuid nobody --regid 65534 --clear-groups "$@"; }
stranger() { setpriv --reuid 3000 --regid 3000 --clear-groups "$@"; }
becomes() { timeout 60 sh -c "until $F status $R | grep -q '^state  *$1'; do sleep 0.1; done" 2> /dev/null; }
shut_down() { $F umount $R; timeout 60 sh -c 'until umount disk; do sleep 0.1; done'; }
blank_drive() { truncate -s 128M blank; mkfs.ext4 -q -m 0 -b 4096 blank; mount -o loop blank disk; }
"#;

#[test]
fn the_recipe_serves_only_its_user_after_a_boot_without_the_drive_and_on_a_blank_one() {
    let Recipe { commands, mount, directory } = Recipe::on_a_host();
    on_a_host(&format!(
        r#"{BOOTS}{commands}
           E={directory}
           starts() {{ engine sh -ec "mkdir -p $E/model; echo settings > $E/model/config; grep -q settings $E/model/config"; }}
           put() {{ engine dd if=/dev/zero of=$E/model/$1 bs=64K count=1 status=none; }}
           is_private() {{
               stranger ls $R > /dev/null
               fails 1 'Permission denied' stranger cat $E/model/$1; fails 2 'Permission denied' stranger ls $E
           }}
           becomes ready; starts; put old; is_private old; shut_down
           {mount}
           becomes disk_failed; starts; is_private config
           fails 1 'No such file' engine cat $E/model/old; fails 1 'No space' put block
           blank_drive; becomes ready; put block; engine cmp -n 64K /dev/zero $E/model/block; is_private block
           shut_down; rm blank; blank_drive
           {mount}
           becomes ready; starts; put block; is_private block; $F umount $R"#
    ));
}

/// The table of docs/operators.md on a boot without the drive.
#[test]
fn what_only_the_drive_records_is_missing_at_such_a_boot_and_returns_with_it() {
    let Recipe { commands, mount, directory } = Recipe::on_a_host();
    on_a_host(&format!(
        r#"{BOOTS}{commands}
           E={directory}; becomes ready
           install -d -m 700 -o nobody $R/team $E/inner; echo old > $R/team/old; $F quota $R --tenant team 8MiB --evict never
           shut_down
           {mount}
           becomes disk_failed; fails 1 'Permission denied' engine mkdir $R/team; engine mkdir -m 755 $E/inner
           mkdir -m 755 $R/team; echo new > $R/team/new; stranger grep -q new $R/team/new; [ ! -e $R/team/old ]
           $F quota $R --tenant team > limits; no_match never limits
           mount -o loop img disk; becomes ready; [ ! -e $R/team/new ]
           fails 1 'Permission denied' stranger cat $R/team/old; engine grep -q old $R/team/old
           [ $(stat -c %a $E/inner) = 700 ]; $F quota $R --tenant team | grep never; $F umount $R"#
    ));
}
