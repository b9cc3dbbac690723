//! Reads the settings of the coordinator, which keeps the removal requests, from `--coordinator` and `--coordinator-file`.
//!
//! The names of the settings may be in upper case, and the file may be in UTF-8 or UTF-16.
//!
//! # The settings for etcd (docs/reference/removals.md)
//!
//! - In the [file of `--coordinator-file`](../removals.md#set-up), a value may have quotes and a comment (` # ...`).
//!   A password without quotes takes the whole rest of its line.
//! - Settings on the command line override those in the file.
//! - The URL can name the TLS files with `?ca=FILE&cert=FILE&key=FILE`, or the settings file with `?config=FILE`,
//!   but never has a password.

use std::ffi::OsStr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use serde::{Deserialize, Serialize};

use crate::channels::launch::START_DIRECTORY_VARIABLE;
use crate::cli::os_error_mapper;
use crate::config::{Again, Coordinator, CoordinatorWords};
use crate::error::{Error, Kind, Result};
use crate::printable::shell_word;

/// Parses the value of `--coordinator`. Unlike clap's own errors, its errors do not repeat the value, which may hold a
/// password that would then end up in a log.
#[derive(Debug, Clone)]
pub(in crate::cli) struct CoordinatorParser;

impl TypedValueParser for CoordinatorParser {
    type Value = CoordinatorWords;

    fn parse_ref(
        &self,
        command: &clap::Command,
        _arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<CoordinatorWords, clap::Error> {
        let said = |why: &str| {
            clap::Error::raw(ErrorKind::ValueValidation, format!("--coordinator: {why}\n")).with_cmd(command)
        };
        let text = value.to_str().ok_or_else(|| said("it is not valid UTF-8"))?;
        text.parse().map_err(|e: Error| said(&e.to_string()))
    }
}

/// What the coordinator's file held when it was read.
#[derive(Serialize, Deserialize)]
pub(in crate::cli) struct FileContent {
    text: Vec<u8>,
    mode: u32,
}

impl FileContent {
    fn read(path: &Path) -> Result<FileContent> {
        let text = std::fs::read(path).map_err(os_error_mapper("read", path))?;
        let mode = std::fs::metadata(path).map_err(os_error_mapper("read", path))?.permissions().mode();
        Ok(FileContent { text, mode })
    }
}

/// Combines the value of `--coordinator` with the coordinator's file. All paths in the result are absolute.
///
/// # Errors
/// [`Kind::Invalid`] for invalid settings. [`Kind::AccessDenied`] for a file with a password that others may read.
pub(in crate::cli) fn load_coordinator(words: CoordinatorWords, file: Option<&Path>) -> Result<Coordinator> {
    load_coordinator_caching_file(words, file, &mut None)
}

/// Like [`load_coordinator`], but reads the file only if `content` is empty, and leaves its content there.
pub(in crate::cli) fn load_coordinator_caching_file(
    words: CoordinatorWords,
    file: Option<&Path>,
    content: &mut Option<FileContent>,
) -> Result<Coordinator> {
    let absolute = |path: &PathBuf| {
        std::path::absolute(from_start_directory(path)).map_err(os_error_mapper("find", path))
    };
    let file = file.map(Path::to_owned).or_else(|| words.file()).as_ref().map(absolute).transpose()?;
    let mut coordinator = combine_option_and_file(words.clone(), file.as_deref(), content)?;
    if let Coordinator::Etcd(settings) = &mut coordinator {
        if let Some(tls) = &mut settings.tls {
            tls.ca = absolute(&tls.ca)?;
            if let Some((certificate, key)) = &tls.identity {
                tls.identity = Some((absolute(certificate)?, absolute(key)?));
            }
        }
        // The daemon rereads the file after changing its working directory, so keep the absolute TLS paths resolved now.
        let tls = settings.tls.clone();
        settings.again = file.as_deref().is_none_or(is_rereadable).then(|| {
            Again::new(move || {
                let mut again = combine_option_and_file(words.clone(), file.as_deref(), &mut None)?;
                if let Coordinator::Etcd(settings) = &mut again {
                    settings.tls.clone_from(&tls);
                }
                Ok(again)
            })
        });
    }
    Ok(coordinator)
}

/// The path as the mount command meant it, also in a daemon whose supervisor has left that command's directory.
fn from_start_directory(path: &Path) -> PathBuf {
    Path::new(&std::env::var_os(START_DIRECTORY_VARIABLE).unwrap_or_default()).join(path)
}

/// Whether the path leads to the same file later, from another process: not what a shell passes as `<(...)`.
fn is_rereadable(path: &Path) -> bool {
    path.is_file()
        && !["/dev/fd", "/dev/stdin", "/proc"].iter().any(|of_process| path.starts_with(of_process))
}

/// Whether the coordinator's file, if there is one, can be read again by another process. A pipe cannot.
pub(in crate::cli) fn is_config_file_rereadable(words: &CoordinatorWords, file: Option<&Path>) -> bool {
    file.map(Path::to_owned)
        .or_else(|| words.file())
        .is_none_or(|path| is_rereadable(&from_start_directory(&path)))
}

fn combine_option_and_file(
    mut words: CoordinatorWords,
    file: Option<&Path>,
    content: &mut Option<FileContent>,
) -> Result<Coordinator> {
    let of_file = |e: Error| match file {
        Some(path) => e.context(path.display()),
        None => e,
    };
    if let Some(path) = file {
        let known = content.take().map_or_else(|| FileContent::read(path), Ok)?;
        let content = content.insert(known);
        words.add_file(&content.text).map_err(of_file)?;
        if words.has_secret() && content.mode & 0o077 != 0 {
            let sentence = format!(
                "{} holds a password and others may read it: chmod 600 {}",
                path.display(),
                shell_word(path)
            );
            return Err(Error::new(Kind::AccessDenied, sentence));
        }
    }
    words.coordinator().map_err(of_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_in_a_file_that_nobody_else_reads() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c");
        std::fs::write(&file, "user=u\npassword=p\nca=some.pem\n").unwrap();
        let words: CoordinatorWords = "etcd://h:1/p".parse().unwrap();
        let mode = |mode| std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        mode(0o640);
        let e = load_coordinator(words.clone(), Some(&file)).unwrap_err();
        assert_eq!(e.kind(), Kind::AccessDenied);
        assert!(e.to_string().contains("chmod 600"), "{e}");
        mode(0o600);
        std::fs::write(&file, "password=p\n").unwrap();
        let refusal = load_coordinator(words.clone(), Some(&file)).unwrap_err().to_string();
        assert!(refusal.starts_with(&format!("{}: password= needs user=", file.display())), "{refusal}");
        std::fs::write(&file, "user=u\npassword=p\nca=some.pem\n").unwrap();
        let Coordinator::Etcd(settings) = load_coordinator(words.clone(), Some(&file)).unwrap() else {
            panic!("local")
        };
        assert_eq!(settings.user.unwrap().password.expose(), "p");
        assert!(settings.tls.unwrap().ca.is_absolute());
        std::fs::write(&file, "user=u\npassword=q\nca=some.pem\n").unwrap();
        let Coordinator::Etcd(again) = settings.again.unwrap().read().unwrap() else { panic!("local") };
        assert_eq!(again.user.unwrap().password.expose(), "q", "it is read again");
        assert!(again.tls.unwrap().ca.is_absolute());
        // A path in /dev/fd is not read again: by then the number may be another file's, or the pipe may be empty.
        let open = std::fs::File::open(&file).unwrap();
        let passed = format!("/dev/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&open));
        let Coordinator::Etcd(settings) = load_coordinator(words.clone(), Some(Path::new(&passed))).unwrap()
        else {
            panic!("local")
        };
        assert_eq!(settings.again, None);
        assert_eq!(
            load_coordinator(words, Some(&dir.path().join("none"))).unwrap_err().kind(),
            Kind::NotFound
        );
    }
}
