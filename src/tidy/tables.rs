//! (tests) Checks that the test for memory leaks counts the entries of every collection (`tables/census.rs`).
//!
//! The count starts at `Fs`. A field that `tables!` names compiles only if its type has a `tables!` too. So it is enough
//! that each `tables!` names all fields of its type that have a collection.

use super::{code, sources};

const COLLECTIONS: [&str; 14] = [
    "BTreeMap",
    "BTreeSet",
    "BinaryHeap",
    "Chunked",
    "ChunkedQueue",
    "HashMap",
    "HashSet",
    "HashTable",
    "LruCache",
    "Sparse",
    "SplitMap",
    "SplitTable",
    "Vec",
    "VecDeque",
];

/// A struct or a type alias, as parsed from the source. An alias and a tuple struct have the one field `0`.
struct Type {
    path: String,
    name: String,
    /// Each field's name, and the text of its type.
    fields: Vec<(String, String)>,
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

fn without_visibility(line: &str) -> &str {
    let restricted = || line.strip_prefix("pub(")?.split_once(") ").map(|(_, rest)| rest);
    line.strip_prefix("pub ").or_else(restricted).unwrap_or(line)
}

/// The types that a file declares outside of its inner modules.
fn types_of(path: &str, text: &str) -> Vec<Type> {
    let mut types = Vec::new();
    let mut lines = code(text).map(|(_, line)| line);
    while let Some(line) = lines.next().map(without_visibility) {
        let Some(rest) = line.strip_prefix("struct ").or_else(|| line.strip_prefix("type ")) else {
            continue;
        };
        let name = words(rest).next().unwrap_or_default();
        let mut fields: Vec<(String, String)> = Vec::new();
        if rest.ends_with('{') {
            for line in lines.by_ref().take_while(|line| *line != "}") {
                let line = without_visibility(line.strip_prefix("    ").unwrap_or(line));
                match line.split_once(':').filter(|(field, _)| words(field).next() == Some(field)) {
                    Some((field, of)) => fields.push((field.to_owned(), of.to_owned())),
                    None => fields.last_mut().into_iter().for_each(|(_, of)| of.push_str(line)),
                }
            }
        } else {
            let mut of = rest[name.len()..].to_owned();
            while !of.ends_with(';') {
                of.push_str(lines.next().unwrap_or(";"));
            }
            fields.push(("0".to_owned(), of));
        }
        types.push(Type { path: path.to_owned(), name: name.to_owned(), fields });
    }
    types
}

/// Whether the type `of`, as the file `path` spells it, has a collection. A name that the file does not declare stands
/// for all types of that name.
fn has_collection<'a>(types: &'a [Type], path: &str, of: &str, seen: &mut Vec<&'a Type>) -> bool {
    let of = of.replace("Vec<u8>", "");
    if words(&of).any(|word| word == "Weak" || word == "dyn") {
        return false;
    }
    words(&of).any(|word| {
        let mut named: Vec<&Type> = types.iter().filter(|it| it.name == word).collect();
        if named.iter().any(|it| it.path == path) {
            named.retain(|it| it.path == path);
        }
        named.retain(|it| !seen.iter().any(|old| std::ptr::eq(*old, *it)));
        seen.extend(&named);
        let has_one = |it: &&Type| it.fields.iter().any(|(_, of)| has_collection(types, &it.path, of, seen));
        COLLECTIONS.contains(&word) || named.iter().any(has_one)
    })
}

#[test]
fn the_census_has_every_table() {
    let mut sources = sources("src");
    sources.retain(|(path, _)| !["tests", "model", "tidy", "fuzz"].iter().any(|word| path.contains(word)));
    let types: Vec<Type> = sources.iter().flat_map(|(path, text)| types_of(path, text)).collect();
    let mut checked = 0;
    let mut missing = Vec::new();
    for (path, text) in &sources {
        for call in text.split("\ntables!(").skip(1).filter_map(|rest| rest.split(';').next()) {
            let named: Vec<&str> = words(call).collect();
            let declared = types.iter().find(|it| it.path == *path && it.name == named[0]);
            let declared = declared.unwrap_or_else(|| panic!("src/{path}: keep `tables!` beside its type"));
            for (field, of) in &declared.fields {
                let is_table = has_collection(&types, path, of, &mut Vec::new());
                checked += usize::from(is_table);
                if is_table && !named.contains(&field.as_str()) {
                    missing.push(format!("src/{path}: {}.{field}", declared.name));
                }
            }
        }
    }
    assert!(checked > 150, "only {checked} tables were found: the walk is wrong");
    assert!(
        missing.is_empty(),
        "name these fields in the `tables!` of their types, and have mount-tests/age/tables.rs use them: {missing:#?}"
    );
}
