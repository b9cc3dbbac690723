//! The owners of the store's state: each has its methods in one folder, and names no owner above it.

use super::{code, has_word, sources};

/// The owners and their folders below `src/store`, each above the next.
const OWNERS: [(&str, &str); 4] =
    [("Removing", "removal"), ("Capacity", "space"), ("Records", "records"), ("Disk", "disk")];
/// The most files and folders directly in `src/store`.
const MOST_ENTRIES: usize = 18;

#[test]
fn an_owner_has_its_methods_in_its_folder() {
    for (path, text) in sources("src/store").into_iter().filter(|(path, _)| !path.starts_with("tests/")) {
        for (owner, folder) in OWNERS {
            let is_impl = |(_, line): (usize, &str)| {
                line.starts_with("impl") && !line.contains(" for ") && has_word(line, owner)
            };
            let is_inside = path.split('/').next() == Some(folder);
            assert!(
                is_inside || !code(&text).any(is_impl),
                "src/store/{path}: move `impl {owner}` to {folder}/"
            );
        }
    }
}

#[test]
fn an_owner_names_none_above_it() {
    for (path, text) in sources("src/store") {
        let Some(level) = OWNERS.iter().position(|(_, folder)| path.split('/').next() == Some(folder)) else {
            continue;
        };
        let product = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
        for above in OWNERS[..level].iter().map(|(owner, _)| *owner).chain(["Store"]) {
            assert!(
                !has_word(product, above),
                "src/store/{path}: return a value to `{above}` instead of calling it"
            );
        }
    }
}

#[test]
fn space_does_not_import_writing() {
    for (path, text) in sources("src/store").into_iter().filter(|(path, _)| path.starts_with("space/")) {
        let imports_writing = code(&text).any(|(_, line)| line.contains("writing::"));
        assert!(!imports_writing, "src/store/{path}: move what both folders need to open_writes/");
    }
}

#[test]
fn the_store_has_few_entries() {
    let mut entries: Vec<_> = sources("src/store")
        .into_iter()
        .filter_map(|(path, _)| path.split('/').next().map(str::to_owned))
        .collect();
    entries.dedup();
    assert!(
        entries.len() <= MOST_ENTRIES,
        "src/store has {entries:?}: put the new file in its owner's folder"
    );
}
