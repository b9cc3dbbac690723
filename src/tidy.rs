//! (tests) Checks the rules of the source tree: its layers, ASCII only, and file names. The checks read text, not meaning.
//! Each failure's message says how to fix it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

mod circles;
mod tables;

/// The files that may contain unchecked code (see `no_unchecked_code`), relative to src/, and what each needs it for.
/// `os/device.rs`: two ioctls of the FUSE device, a descriptor that a library owns, and a thread with descriptors of its
/// own. `os/lease.rs`: four of fcntl's commands. `os/handle.rs`, `os/waited.rs`, `os/write_out.rs`: four calls that rustix
/// does not have. `os/process.rs`: one ioctl of a pidfd. `os/idmap.rs`: three ioctls of a namespace, listmount and
/// statmount. `os/memory.rs`: malloc_trim and mallopt. `cli/bench/calls.rs`: the result of close, and a mapped file.
/// `os/lending.rs`: clone and mount_setattr. `os/quota.rs`: quotactl_fd, and an ioctl of btrfs. `os/direct.rs`: mincore.
/// `os/speculation.rs`: the ioctls FIEMAP and FSGETXATTR. `os/backing.rs`: the number of a passthrough file.
/// `os/shared_words.rs`: a mapped file. `os/inheritance.rs`: signals. `os/name_service.rs`: glibc's look-ups.
const UNSAFE_ALLOWED: [&str; 17] = [
    "os/inheritance.rs",
    "os/name_service.rs",
    "os/backing.rs",
    "os/shared_words.rs",
    "cli/bench/calls.rs",
    "os/memory.rs",
    "os/device.rs",
    "os/direct.rs",
    "os/process.rs",
    "os/lease.rs",
    "os/lending.rs",
    "os/handle.rs",
    "os/idmap.rs",
    "os/quota.rs",
    "os/speculation.rs",
    "os/waited.rs",
    "os/write_out.rs",
];
/// Names that are forbidden for files and folders, because they say nothing about the content.
const FORBIDDEN_VAGUE_FILE_NAMES: [&str; 6] = ["util", "utils", "common", "helpers", "manager", "handler"];
/// The imports that are allowed within the lowest layer, as pairs of the importing and the imported module.
const IMPORTS_WITHIN_LOWEST_LAYER: [(&str, &str); 11] = [
    ("at_once", "error"),
    ("at_once", "sync"),
    ("key", "error"),
    ("config", "error"),
    ("config", "key"),
    ("scope", "key"),
    ("step", "error"),
    ("step", "sync"),
    ("sync", "error"),
    ("tables", "random"),
    ("tables", "sync"),
];

/// Every source file below a directory of the project: its path there, and its text.
fn sources(root: &str) -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(root);
    let mut dirs = vec![root.clone()];
    let mut found = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                let name = path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned();
                found.push((name, fs::read_to_string(&path).unwrap()));
            }
        }
    }
    found.sort();
    assert!(found.len() > 40, "only {} sources were found: the walk is wrong", found.len());
    found
}

/// The lines of a text that are not comments, with their line numbers.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().enumerate().map(|(n, l)| (n + 1, l)).filter(|(_, l)| !l.trim_start().starts_with("//"))
}

/// The layer of each module, from the table at the head of lib.rs.
fn layers() -> BTreeMap<String, u32> {
    let text = read("src/lib.rs");
    let mut layers = BTreeMap::new();
    for row in text.lines().filter_map(|l| l.strip_prefix("//! | ")) {
        let mut cells = row.split('|').map(str::trim);
        let number = cells.next().unwrap_or("");
        let modules = cells.next().unwrap_or("");
        let Ok(number) = number.parse() else { continue };
        for module in modules.split(',') {
            layers.insert(module.trim().trim_matches('`').to_owned(), number);
        }
    }
    layers
}

/// The top-level module of a file.
fn module_of(path: &str) -> &str {
    path.split('/').next().unwrap_or(path).trim_end_matches(".rs")
}

/// The modules of the crate that a line names.
fn imports(line: &str) -> impl Iterator<Item = &str> {
    line.split(concat!("crate", "::")).skip(1).map(|rest| {
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        &rest[..end]
    })
}

#[test]
fn the_table_of_layers_names_every_module() {
    let layers = layers();
    for (path, _) in sources("src") {
        let module = module_of(&path);
        let known = layers.contains_key(module) || ["lib", "main", "tidy"].contains(&module);
        assert!(known, "src/{path}: give the module `{module}` a layer in the table at the head of lib.rs");
    }
}

#[test]
fn imports_go_down() {
    let layers = layers();
    for (path, text) in sources("src") {
        let from = module_of(&path);
        let Some(&at) = layers.get(from) else { continue };
        for (line_number, line) in code(&text) {
            for to in imports(line) {
                let Some(&below) = layers.get(to) else {
                    panic!("src/{path}:{line_number}: name the module of each import in full (found {to:?})");
                };
                let lowest = at == 0 && IMPORTS_WITHIN_LOWEST_LAYER.contains(&(from, to));
                assert!(
                    from == to || below < at || lowest,
                    "src/{path}:{line_number}: `{from}` (layer {at}) may not use `{to}` (layer {below}): let it \
                     travel up as a return value or an event, or move what both need to a lower layer"
                );
            }
            let up = |m: &String| line.contains(&format!("{}{m}::", concat!("super::", "super::")));
            let climbs = layers.keys().any(up);
            assert!(!climbs, "src/{path}:{line_number}: name other modules from the crate's root");
        }
    }
}

#[test]
fn sources_are_ascii() {
    for (path, text) in sources("src") {
        let odd = text.lines().zip(1..).find(|(line, _)| !line.is_ascii());
        assert_eq!(odd, None, "src/{path}: write it in ASCII, in a string as \\u{{..}} or \\x..");
    }
}

#[test]
fn no_unchecked_code() {
    let keyword = concat!("un", "safe");
    for (path, text) in sources("src").iter().filter(|(path, _)| !UNSAFE_ALLOWED.contains(&path.as_str())) {
        let word = |line: &str| {
            line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').any(|word| word == keyword)
        };
        let found = code(text).find(|(_, line)| word(line)).map(|(n, _)| n);
        assert_eq!(found, None, "src/{path}: use rustix, or add the file to UNSAFE_ALLOWED with a reason");
    }
}

#[test]
fn names_say_something() {
    for (path, _) in sources("src") {
        let empty =
            path.split('/').any(|part| FORBIDDEN_VAGUE_FILE_NAMES.contains(&part.trim_end_matches(".rs")));
        assert!(!empty, "src/{path}: name it after what is done there");
    }
}

/// Checks that only `store/api.rs` has an `impl Store`. Clippy forbids naming `Store` only inside the store's components.
#[test]
fn the_store_has_its_methods_in_one_file() {
    let is_exempt = |path: &str| path == "store/api.rs" || path.starts_with("store/tests/");
    for (path, text) in sources("src").iter().filter(|(path, _)| !is_exempt(path)) {
        let extends_store = |line: &str| line.trim_start().starts_with("impl") && line.ends_with("Store {");
        let is_inherent = |line: &str| has_word(line, "Store") && !line.contains(" for ");
        let found = code(text).find(|(_, line)| extends_store(line) && is_inherent(line)).map(|(n, _)| n);
        assert_eq!(found, None, "src/{path}: give these methods to the component that has their state");
    }
}

/// The backquoted words in each cell of a Markdown table's row.
fn backquoted_words(line: &str) -> impl Iterator<Item = Vec<&str>> {
    line.split(" | ").map(|cell| cell.split('`').skip(1).step_by(2).collect())
}

fn is_path_of_names(word: &str) -> bool {
    let is_name = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
    };
    word.split("::").all(is_name)
}

/// The path, from the crate's root, of the file that contains the tests of a module.
fn test_file(modules: &[&str]) -> Option<String> {
    let inside = modules.strip_suffix(&["tests"]).unwrap_or(modules).join("/");
    let all = modules.join("/");
    let places = ["mount-tests/M.rs", "mount-tests/M/mod.rs", "src/M.rs", "src/M/mod.rs"];
    let found = [all, inside].into_iter().flat_map(|m| places.map(|place| place.replace('M', &m)));
    found.into_iter().find(|path| Path::new(env!("CARGO_MANIFEST_DIR")).join(path).is_file())
}

fn read(path: &str) -> String {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path));
    text.unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// Whether `word` occurs as a whole identifier outside the comments of `text`.
fn has_word(text: &str, word: &str) -> bool {
    let mut words = code(text).flat_map(|(_, l)| l.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    words.any(|found| found == word)
}

/// The prefixes of the names of fail points. `ledger.redb` has such a prefix too, but is a file.
const FAIL_POINT_NAME_PREFIXES: [&str; 8] =
    ["removal.", "ledger.", "recover.", "migrate.", "retire.", "attach.", "legacy.", "publish."];

/// Asserts that everything exists that the tables of a Markdown page name. A lower-case path with `::` is a test, a word
/// with a prefix of `FAIL_POINT_NAME_PREFIXES` is a fail point, and identifiers after a path in src/ must occur in that
/// file. Returns the numbers of tests and of identifiers, and the number of rows for each letter of the rows' IDs.
fn check_matrix(matrix: &str) -> (usize, usize, BTreeMap<String, usize>) {
    let text = read(matrix);
    let mounted = read("mount-tests/main.rs");
    let all: String = sources("src").into_iter().map(|(_, text)| text).collect();
    let mut tests = 0;
    let mut names = 0;
    let mut rows = BTreeMap::<String, usize>::new();
    for (line, number) in text.lines().zip(1..).filter(|(line, _)| line.starts_with("| ")) {
        let at = format!("{matrix}:{number}");
        let mut tests_of_line = 0;
        for cell in backquoted_words(line) {
            let mut file: Option<String> = None;
            for word in cell {
                if word.starts_with("src/") {
                    file = Some(read(word));
                } else if FAIL_POINT_NAME_PREFIXES.iter().any(|step| word.starts_with(step))
                    && word != "ledger.redb"
                {
                    let step = format!("step!(\"{word}\")");
                    assert!(all.contains(&step), "{at}: there is no step {word}");
                } else if is_path_of_names(word)
                    && word.contains("::")
                    && word.starts_with(char::is_lowercase)
                {
                    check_test(&at, word, &mounted);
                    tests_of_line += 1;
                } else if let Some(text) = file.as_ref().filter(|_| is_path_of_names(word)) {
                    let missing = word.split("::").find(|part| !has_word(text, part));
                    assert_eq!(missing, None, "{at}: the file named before does not have `{word}`");
                    names += 1;
                }
            }
        }
        tests += tests_of_line;
        let row = line.strip_prefix("| ").and_then(|rest| rest.split(" | ").next()).unwrap_or_default();
        if row.len() > 1 && row.len() < 4 && row[1..].bytes().all(|b| b.is_ascii_digit()) {
            assert!(tests_of_line > 0, "{at}: no test asserts row {row}");
            let last = rows.entry(row[..1].to_owned()).or_default();
            *last += 1;
            assert_eq!(row[1..].parse(), Ok(*last), "{at}: the rows are numbered in order");
        }
    }
    (tests, names, rows)
}

fn check_test(at: &str, word: &str, mounted: &str) {
    let mut modules: Vec<&str> = word.split("::").collect();
    let name = modules.pop().unwrap_or_default();
    let path = test_file(&modules).or_else(|| {
        // The tests may be in an inline module, in the file of its parent.
        let (inner, outer) = modules.split_last()?;
        let path = test_file(outer)?;
        read(&path).contains(&format!("mod {inner} {{")).then_some(path)
    });
    let path = path.unwrap_or_else(|| panic!("{at}: there is no module of tests {word}"));
    let text = read(&path);
    let in_macro = text.contains(&format!("    {name}: ")) && text.contains("macro_rules!");
    let is_test = text.contains(&format!("fn {name}()")) || in_macro;
    assert!(is_test, "{at}: {path} has no test {name}");
    let own = path.strip_prefix("mount-tests/").and_then(|p| p.strip_suffix(".rs"));
    let outermost = own.and_then(|module| module.split('/').next());
    let runs = outermost.is_none_or(|module| mounted.contains(&format!("\nmod {module};")));
    assert!(runs, "{at}: {path} is not registered in mount-tests/main.rs");
}

#[test]
fn the_removal_matrix_names_what_there_is() {
    const RECOVERY_MATRIX_DOC_PATH: &str = "mount-tests/removal-matrix.md";
    let (tests, names, rows) = check_matrix(RECOVERY_MATRIX_DOC_PATH);
    // The rows' letters stand for the matrix, the invariants, the timelines and the acceptance criteria.
    for (letter, count) in [("M", 16), ("I", 13), ("T", 4), ("A", 6)] {
        assert_eq!(
            rows.get(letter),
            Some(&count),
            "{RECOVERY_MATRIX_DOC_PATH}: rows that begin with {letter}"
        );
    }
    assert!(
        tests > 100 && names > 40,
        "{RECOVERY_MATRIX_DOC_PATH}: only {tests} tests and {names} names were found"
    );
}

#[test]
fn the_recovery_matrix_names_what_there_is() {
    const RECOVERY_MATRIX_DOC_PATH: &str = "mount-tests/recovery-matrix.md";
    let (tests, names, rows) = check_matrix(RECOVERY_MATRIX_DOC_PATH);
    // Each letter begins the row IDs of one topic: design, ordering, operational behaviour, validation and tenants.
    for (letter, count) in [("D", 6), ("O", 5), ("C", 5), ("V", 11), ("T", 4)] {
        assert_eq!(
            rows.get(letter),
            Some(&count),
            "{RECOVERY_MATRIX_DOC_PATH}: rows that begin with {letter}"
        );
    }
    assert!(
        tests > 60 && names > 30,
        "{RECOVERY_MATRIX_DOC_PATH}: only {tests} tests and {names} names were found"
    );
}

#[test]
fn the_page_on_threats_names_what_there_is() {
    const PAGE: &str = "mount-tests/threats.md";
    let (tests, names, rows) = check_matrix(PAGE);
    // The letters stand for threats through the mount, beside the mount, and to the daemon.
    for (letter, count) in [("W", 5), ("B", 3), ("D", 4)] {
        assert_eq!(rows.get(letter), Some(&count), "{PAGE}: rows that begin with {letter}");
    }
    assert!(tests > 20 && names > 15, "{PAGE}: only {tests} tests and {names} names were found");
}

#[test]
fn the_cases_have_one_test_each() {
    const CASES: &str = "mount-tests/cases.md";
    let of_row = |line: &str| {
        let id = line.strip_prefix("| U")?.split(' ').next()?.to_owned();
        let test = line.rsplit('`').nth(1)?.to_owned();
        Some((id, test))
    };
    let text = read(CASES);
    let rows: BTreeMap<String, String> = text.lines().filter_map(of_row).collect();
    assert_eq!(rows.len(), 74, "{CASES}: rows");
    let mut written = 0;
    for (path, text) in sources("mount-tests").iter().filter(|(path, _)| path.contains("/cases")) {
        let module = path.trim_end_matches(".rs").replace('/', "::");
        let names = text.split("#[test]\nfn ").skip(1).filter_map(|rest| rest.split('(').next());
        for name in names {
            let id = name.get(1..4).unwrap_or_default();
            let test = format!("{module}::{name}");
            assert_eq!(rows.get(id), Some(&test), "{CASES}: the row of {test}");
            written += 1;
        }
    }
    assert_eq!(written, rows.len(), "{CASES}: a row has no test");
}
