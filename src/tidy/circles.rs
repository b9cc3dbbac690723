//! (tests) Finds import cycles among files and folders, so that a reader of one file need not know all the others.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The segments of a Rust path.
type Path = Vec<String>;

/// A file's module: the names that its `use` items define, and every path that it mentions.
#[derive(Default)]
struct Module {
    file: String,
    aliases: BTreeMap<String, Path>,
    paths: Vec<Path>,
}

/// The modules of a crate by their paths; the root has the empty one.
struct Crate(BTreeMap<Path, Module>);

/// What a path leads to: a module, or an item that the module defines.
enum Target {
    Module(Path),
    ItemOf(Path),
}

fn module_path(file: &str) -> Path {
    let stem = file.trim_end_matches(".rs").trim_end_matches("/mod");
    if ["lib", "main"].contains(&stem) { Path::new() } else { stem.split('/').map(str::to_owned).collect() }
}

fn is_punct(token: Option<&TokenTree>, c: char) -> bool {
    matches!(token, Some(TokenTree::Punct(punct)) if punct.as_char() == c)
}

fn ident(token: Option<&TokenTree>) -> Option<String> {
    if let Some(TokenTree::Ident(ident)) = token { Some(ident.to_string()) } else { None }
}

impl Module {
    /// Records the paths and names of one `use` tree, whose paths all begin with `outer`.
    fn read_use(&mut self, tokens: &[TokenTree], outer: &Path) {
        for tree in tokens.split(|token| is_punct(Some(token), ',')) {
            let mut path = outer.clone();
            let mut alias = None;
            let mut is_whole = true;
            let mut rest = tree.iter();
            while let Some(token) = rest.next() {
                match token {
                    TokenTree::Ident(word) if word == "as" => alias = ident(rest.next()),
                    TokenTree::Ident(word) => path.push(word.to_string()),
                    TokenTree::Group(group) => {
                        self.read_use(&group.stream().into_iter().collect::<Vec<_>>(), &path);
                        is_whole = false;
                    }
                    _ => {}
                }
            }
            if is_whole && path.len() > outer.len() {
                if path.len() > 1 && path.last().is_some_and(|name| name == "self") {
                    path.pop();
                }
                let name = alias.or_else(|| path.last().cloned()).unwrap_or_default();
                self.aliases.insert(name, path.clone());
                self.paths.push(path);
            }
        }
    }

    fn read(&mut self, tokens: TokenStream) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let mut at = 0;
        while let Some(token) = tokens.get(at) {
            at += 1;
            match token {
                // Skip an item that exists only in tests.
                TokenTree::Group(group) if group.to_string().replace(' ', "") == "[cfg(test)]" => {
                    let ends = |token: &TokenTree| match token {
                        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
                        token => is_punct(Some(token), ';') || is_punct(Some(token), ','),
                    };
                    at += tokens[at..].iter().position(ends).map_or(0, |end| end + 1);
                }
                TokenTree::Group(group) => self.read(group.stream()),
                // A visibility such as `pub(in PATH)` is not an import.
                TokenTree::Ident(word) if word == "pub" => {
                    at += usize::from(matches!(tokens.get(at), Some(TokenTree::Group(_))));
                }
                TokenTree::Ident(word) if word == "use" && !is_punct(tokens.get(at), '<') => {
                    let length = tokens[at..].iter().position(|token| is_punct(Some(token), ';'));
                    let end = at + length.unwrap_or(0);
                    self.read_use(&tokens[at..end], &Path::new());
                    at = end;
                }
                TokenTree::Ident(word) => {
                    let mut path = vec![word.to_string()];
                    while is_punct(tokens.get(at), ':') && is_punct(tokens.get(at + 1), ':') {
                        let Some(next) = ident(tokens.get(at + 2)) else { break };
                        path.push(next);
                        at += 3;
                    }
                    if path.len() > 1 {
                        self.paths.push(path);
                    }
                }
                _ => {}
            }
        }
    }
}

impl Crate {
    fn read(sources: &[(String, String)]) -> Self {
        let is_test = |file: &str| file.split(['/', '.']).any(|part| part == "tests" || part == "tidy");
        let mut modules = BTreeMap::new();
        for (file, text) in sources.iter().filter(|(file, _)| !is_test(file)) {
            let mut module = Module { file: file.clone(), ..Module::default() };
            module.read(text.parse().unwrap_or_else(|e| panic!("{file}: {e}")));
            modules.insert(module_path(file), module);
        }
        Self(modules)
    }

    /// Resolves a path from the module `from`, through at most `steps` re-exports. `None` for an item of another crate.
    fn follow(&self, from: &Path, path: &[String], steps: usize) -> Option<Target> {
        let mut at = from.clone();
        for (n, name) in path.iter().enumerate() {
            match name.as_str() {
                "crate" => at.clear(),
                "self" => {}
                "super" => drop(at.pop()),
                name => {
                    at.push(name.to_owned());
                    if self.0.contains_key(&at) {
                        continue;
                    }
                    at.pop();
                    let alias =
                        self.0.get(&at)?.aliases.get(name).filter(|alias| *alias != path && steps > 0);
                    match alias.map(|alias| self.follow(&at, alias, steps - 1)) {
                        Some(Some(Target::Module(module))) => at = module,
                        Some(found) => return found,
                        None if n == 0 => return None,
                        None => return Some(Target::ItemOf(at)),
                    }
                }
            }
        }
        Some(Target::Module(at))
    }

    /// The files that each file imports. A module's imports of its own submodules do not count.
    fn imports(&self) -> BTreeMap<&str, BTreeSet<&str>> {
        let of = |(at, module): (&Path, &Module)| {
            let target = |path: &Path| match self.follow(at, path, 8)? {
                Target::Module(found) | Target::ItemOf(found) if !found.starts_with(at) => {
                    self.0.get(&found).map(|module| module.file.as_str())
                }
                _ => None,
            };
            module.paths.iter().filter_map(target).collect()
        };
        self.0.iter().map(|(at, module)| (module.file.as_str(), of((at, module)))).collect()
    }
}

/// One import cycle, in which each file imports the next and the last imports the first. Empty if there is none.
fn find_file_import_cycle(sources: &[(String, String)]) -> Vec<String> {
    find_cycle_in_graph(Crate::read(sources).imports())
}

/// Finds one import cycle among the folders directly in the module `top`. Empty if there is none.
fn find_folder_import_cycle(sources: &[(String, String)], top: &str) -> Vec<String> {
    let files = Crate::read(sources);
    let mut imports = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (file, imported) in files.imports() {
        let Some(folder) = folder_in(top, file) else { continue };
        let others = imported.into_iter().filter_map(|file| folder_in(top, file));
        imports.entry(folder).or_default().extend(others.filter(|other| *other != folder));
    }
    find_cycle_in_graph(imports)
}

/// The folder directly below the module `top` that contains `file`.
fn folder_in<'a>(top: &str, file: &'a str) -> Option<&'a str> {
    Some(file.strip_prefix(top)?.strip_prefix('/')?.split_once('/')?.0)
}

fn find_cycle_in_graph(mut imports: BTreeMap<&str, BTreeSet<&str>>) -> Vec<String> {
    // Repeatedly remove the files that import none of the remaining ones, since they are in no cycle.
    while let Some(file) = imports.iter().find(|(_, below)| below.is_empty()).map(|(file, _)| *file) {
        imports.remove(file);
        imports.values_mut().for_each(|below| below.retain(|other| *other != file));
    }
    let mut way: Vec<&str> = imports.keys().take(1).copied().collect();
    while let Some(next) = way.last().and_then(|file| imports[file].first()) {
        if let Some(start) = way.iter().position(|file| file == next) {
            return way[start..].iter().map(|file| (*file).to_owned()).collect();
        }
        way.push(next);
    }
    Vec::new()
}

#[test]
fn no_two_files_import_each_other() {
    for root in ["src", "mount-tests"] {
        let found = find_file_import_cycle(&super::sources(root)).join(" > ");
        assert_eq!(found, "", "{root}/: move what they share to a file that imports none of them");
    }
}

#[test]
fn the_folders_of_the_store_and_the_mount_import_downwards() {
    let sources = super::sources("src");
    for top in ["fuse", "store", "store/base", "store/space", "store/values", "store/names", "store/service"]
    {
        let found = find_folder_import_cycle(&sources, top).join(" > ");
        assert_eq!(found, "", "src/{top}/: move what these folders share to a lower one");
    }
}

#[test]
fn a_circle_of_folders_needs_no_circle_of_files() {
    let files = [
        ("lib.rs", "mod top;"),
        ("top/mod.rs", "mod a; mod b;"),
        ("top/a/mod.rs", "mod high; mod low;"),
        ("top/a/high.rs", "use crate::top::b::Middle;"),
        ("top/a/low.rs", "pub struct Low;"),
        ("top/b/mod.rs", "use crate::top::a::low::Low; pub struct Middle;"),
    ]
    .map(|(file, text)| (file.to_owned(), text.to_owned()));
    assert_eq!(find_file_import_cycle(&files), [""; 0]);
    assert_eq!(find_folder_import_cycle(&files, "top"), ["a", "b"]);
}

#[test]
fn a_circle_is_found_through_names_that_others_give() {
    let files = |shared: &str| {
        [
            ("lib.rs", "pub mod a; pub mod b;"),
            ("a/mod.rs", "mod inner; pub use inner::Thing; pub(in crate::b) fn f() {}"),
            ("a/inner.rs", "pub struct Thing; #[cfg(test)] mod tests { use crate::b; }"),
            ("b.rs", shared),
        ]
        .map(|(file, text)| (file.to_owned(), text.to_owned()))
    };
    assert_eq!(find_file_import_cycle(&files("use crate::a::Thing;")), [""; 0]);
    let mut there_and_back = files("use crate::{a::Thing as T};");
    there_and_back[2].1.push_str("fn f() { assert!(crate::b::g()) }");
    assert_eq!(find_file_import_cycle(&there_and_back), ["a/inner.rs", "b.rs"]);
}
