//! Writes many small records, without a mount: for `scripts/bench`.
//!
//! `records STORE COUNT BYTES` into a store, which is left without a clean stop; `records --legacy DIR COUNT BYTES` in
//! Mooncake's file-per-key layout. Keys are as long as an engine's, in the tenant `default`, a thousand a directory.
//!
//! `records --aged STORE COUNT` writes empty values with names of 64 digits into one directory, uses each in a shuffled
//! order, and stops cleanly. It prints the seconds that the stop took.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Instant;

use fencefs::internal::{Error, Filler, Key, Kind, MOONCAKE_DIR, Result, mooncake_file};

const KEYS_A_DIRECTORY: usize = 1000;
const THREADS: usize = 2;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let number =
        |text: &str| text.parse().map_err(|_| Error::new(Kind::Invalid, format!("{text} is no number")));
    match arguments.as_slice() {
        ["--legacy", dir, count, bytes] => {
            let (count, value) = (number(count)?, vec![b'v'; number(bytes)?]);
            let dir = Path::new(dir).join(MOONCAKE_DIR);
            (0..=u8::MAX).try_for_each(|n| {
                let letter = |n: u8| char::from(b'a' + n % 16).to_string();
                let made = std::fs::create_dir_all(dir.join(letter(n)).join(letter(n / 16)));
                made.map_err(|e| Error::os("cannot make a directory", e))
            })?;
            in_threads(count, &|n| fill_legacy(&dir, n, count, &value))
        }
        ["--aged", root, count] => fill_and_age(Path::new(root), number(count)?),
        [root, count, bytes] => {
            let (count, value) = (number(count)?, vec![b'v'; number(bytes)?]);
            let store = Filler::open(Path::new(root))?;
            in_threads(count, &|n| fill(&store, n, count, &value))?;
            store.sync()
        }
        _ => Err(Error::new(
            Kind::Invalid,
            "usage: records [--legacy] DIR COUNT BYTES, or records --aged STORE COUNT",
        )),
    }
}

/// The same name as `key_name` in `scripts/benchlib/shapes.py` makes.
fn key_name(n: usize) -> String {
    format!("{n:x>64}_Qwen-Qwen3-32B_0_4.bin")
}

/// Calls `fill` with the number of each directory that `count` keys take.
fn in_threads(count: usize, fill: &(dyn Fn(usize) -> Result<()> + Sync)) -> Result<()> {
    std::thread::scope(|scope| {
        let write = |part: usize| {
            let directories = count.div_ceil(KEYS_A_DIRECTORY);
            scope.spawn(move || (part..directories).step_by(THREADS).try_for_each(fill))
        };
        let parts: Vec<_> = (0..THREADS).map(write).collect();
        let failed = || Error::new(Kind::Invalid, "a thread panicked");
        parts.into_iter().try_for_each(|part| part.join().map_err(|_| failed())?)
    })
}

fn fill_and_age(root: &Path, count: usize) -> Result<()> {
    let store = Filler::open(root)?;
    let name = |n: usize| format!("{n:064x}");
    in_threads(count, &|part| {
        (part * KEYS_A_DIRECTORY..((part + 1) * KEYS_A_DIRECTORY).min(count))
            .try_for_each(|n| store.put(store.top, &name(n), &[]))
    })?;
    // A prime above any count, so that each key is visited once.
    const STRIDE: usize = 2_654_435_761;
    (0..count).for_each(|n| store.touch(&name(n * STRIDE % count)));
    store.sync()?;
    let began = Instant::now();
    store.close()?;
    println!("{}", began.elapsed().as_secs_f64());
    Ok(())
}

fn fill_legacy(dir: &Path, directory: usize, count: usize, value: &[u8]) -> Result<()> {
    for n in directory * KEYS_A_DIRECTORY..((directory + 1) * KEYS_A_DIRECTORY).min(count) {
        let key = Key::new(format!("{directory:04}/{}", key_name(n)).as_bytes())?;
        let (path, record) = mooncake_file(&key, value);
        let written = std::fs::write(dir.join(std::ffi::OsStr::from_bytes(&path)), record);
        written.map_err(|e| Error::os("cannot write a legacy record", e))?;
    }
    Ok(())
}

fn fill(store: &Filler, directory: usize, count: usize, value: &[u8]) -> Result<()> {
    let dir = store.make_dir(&format!("{directory:04}"))?;
    let mut numbers = directory * KEYS_A_DIRECTORY..((directory + 1) * KEYS_A_DIRECTORY).min(count);
    numbers.try_for_each(|n| store.put(dir, &key_name(n), value))
}
