//! Manual pages and shell completions, from the tree that `--help` prints: `pages DIRECTORY`.
//!
//! If groff is installed, a page that it warns of is an error.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;

use clap_complete::{Shell, generate_to};

/// The width of indented text in a page of 80 columns.
const TEXT_COLUMNS: usize = 64;

/// Command lines. Each is parsed before it is printed, and every command needs one.
const EXAMPLES: &str = "\
fencefs mount /srv/store /mnt/cache --size 100GiB
fencefs mount /srv/kv/store /mnt/cache --preset engines --require-drive /srv/kv --serve-without-drive --tenants /etc/fencefs/tenants.toml
fencefs reload /mnt/cache --metrics-listen 127.0.0.1:9469
fencefs list
fencefs status /mnt/cache --watch
fencefs doctor /mnt/cache/team-a --user 1000:1000
fencefs quota /mnt/cache --tenant team-a 20GiB
fencefs evict /mnt/cache 50%
fencefs pin /mnt/cache/team-a/llama/9f3c
fencefs unpin /mnt/cache/team-a/llama/9f3c
fencefs prefetch /mnt/cache --bytes 20GiB
fencefs bench /mnt/cache --bytes-per-token 128KiB
fencefs remove-all /mnt/cache --tenant team-a
fencefs requests /mnt/cache
fencefs events /mnt/cache/team-a
fencefs retry /mnt/cache
fencefs umount /mnt/cache
fencefs path /srv/store --tenant team-a llama/9f3c
fencefs fsck /srv/store
fencefs import /srv/store --from /srv/mooncake
fencefs forget /mnt/cache --storage 6f1c2a9e-4b7d-4c3a-9e51-0d8f2b6a7c14
fencefs bump --coordinator-file /etc/fencefs/fleet
";

/// The rest of fencefs(8), after the examples.
const FILES: &str = "\
.PP
In fstab(5):
.PP
.nf
/srv/kv/store /mnt/cache fuse.fencefs preset=engines,require_drive=/srv/kv,serve_without_drive,tenants=/etc/fencefs/tenants.toml,x\\-mount.mkdir,nofail,x\\-systemd.after=/srv/kv 0 0
.fi
.SH FILES
.TP
\\fI/etc/fencefs/NAME.conf\\fR
settings of the service fencefs@NAME
.TP
\\fIMOUNTPOINT/.fencefs/control\\fR
commands and their replies; \\fIstatus\\fR, \\fImetrics\\fR and \\fIrequests\\fR beside it
.SH EXIT STATUS
0 done, 1 failed or refused, 2 invalid command line, 3 the daemon did not answer; 4 for status: the disk has failed; for fsck: all repaired.
.SH SEE ALSO
mount(8), fstab(5), fuse(4), systemd.mount(5)
";

fn main() -> io::Result<()> {
    let directory = std::env::args().nth(1).ok_or_else(|| io::Error::other("usage: pages DIRECTORY"))?;
    let directory = Path::new(&directory);
    let (manual, completions) = (directory.join("man"), directory.join("completions"));
    fs::create_dir_all(&manual)?;
    fs::create_dir_all(&completions)?;
    // `help` has no page of its own.
    let mut tree = fencefs::cli::tree().disable_help_subcommand(true);
    tree.build();
    let commands = tree.clone();
    write_page(&manual, "fencefs", tree.clone(), &(examples("fencefs")? + FILES))?;
    for command in commands.get_subcommands().filter(|c| !c.is_hide_set() && c.get_name() != "help") {
        // The name is said in three places, and a page is about one command.
        let name = format!("fencefs-{}", command.get_name());
        let invoked: &'static str = Box::leak(format!("fencefs {}", command.get_name()).into_boxed_str());
        let page: &'static str = Box::leak(name.clone().into_boxed_str());
        let command = command.clone().name(page).bin_name(invoked).version(env!("CARGO_PKG_VERSION"));
        write_page(&manual, &name, command, &(examples(invoked)? + ".SH SEE ALSO\nfencefs(8)\n"))?;
    }
    let mut seen = seen(&fencefs::cli::tree());
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        generate_to(shell, &mut seen, "fencefs", &completions)?;
    }
    Ok(())
}

/// The EXAMPLES section for the command line that begins with `invoked`.
fn examples(invoked: &str) -> io::Result<String> {
    let begins = |line: &&str| line.split(' ').zip(invoked.split(' ')).all(|(word, wanted)| word == wanted);
    let lines: Vec<&str> = EXAMPLES.lines().filter(begins).collect();
    if lines.is_empty() {
        return Err(io::Error::other(format!("`{invoked}` has no example: add one to {}", file!())));
    }
    for line in &lines {
        fencefs::cli::tree()
            .try_get_matches_from(line.split(' '))
            .map_err(|e| io::Error::other(format!("{line}: {e}")))?;
    }
    // A bare dash is typeset as a hyphen, which cannot be pasted into a shell.
    Ok(format!(".SH EXAMPLES\n.nf\n{}\n.fi\n", lines.join("\n").replace('-', "\\-")))
}

/// A command without its hidden options and subcommands.
fn seen(command: &clap::Command) -> clap::Command {
    let arguments = command.get_arguments().filter(|arg| !arg.is_hide_set());
    let without_hidden_conflicts = |arg: &clap::Arg| {
        let others = command.get_arg_conflicts_with(arg).into_iter().filter(|other| !other.is_hide_set());
        arg.clone()
            .conflicts_with(clap::builder::Resettable::Reset)
            .conflicts_with_all(others.map(|other| other.get_id().clone()))
    };
    let commands = command.get_subcommands().filter(|command| !command.is_hide_set());
    let name: &'static str = Box::leak(command.get_name().to_owned().into_boxed_str());
    clap::Command::new(name)
        .about(command.get_about().cloned().unwrap_or_default())
        .version(env!("CARGO_PKG_VERSION"))
        .disable_version_flag(true)
        .args(arguments.map(without_hidden_conflicts))
        .subcommands(commands.map(seen))
}

fn write_page(directory: &Path, name: &str, command: clap::Command, more: &str) -> io::Result<()> {
    let man = clap_mangen::Man::new(command).title(name.to_uppercase()).section("8").manual("fencefs");
    let mut rendered = Vec::new();
    man.render(&mut rendered)?;
    let page: String = String::from_utf8_lossy(&rendered).lines().map(with_long_words_whole).collect();
    let path = directory.join(format!("{name}.8"));
    fs::write(&path, page + more)?;
    check_with_groff(&path)
}

/// Turns filling off for a line with a word that is wider than the text, such as fstab's options. troff would hyphenate that word.
fn with_long_words_whole(line: &str) -> String {
    // Only the text between escapes is measured, because an escape for a font takes no columns.
    let is_too_wide = |word: &str| word.split('\\').any(|plain| plain.len() > TEXT_COLUMNS);
    if line.split(' ').any(is_too_wide) { format!(".nf\n{line}\n.fi\n") } else { format!("{line}\n") }
}

fn check_with_groff(page: &Path) -> io::Result<()> {
    let output = match Command::new("groff").args(["-man", "-Tutf8", "-ww", "-z"]).arg(page).output() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        output => output?,
    };
    if output.status.success() && output.stderr.is_empty() {
        return Ok(());
    }
    Err(io::Error::other(format!("groff rejects a page: {}", String::from_utf8_lossy(&output.stderr).trim())))
}
