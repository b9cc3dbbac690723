//! Which file of a folder calls whose methods. A method call needs no import, so `circles.rs` does not see it.
//!
//! A call counts if its receiver is one of the folder's main types, or if only one function in the crate has its name and that
//! function is not private.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// A folder whose circles of calls are bounded.
struct Folder {
    path: &'static str,
    /// The types whose methods are spread over the folder, each with the name that a receiver of that type has.
    types: &'static [(&'static str, &'static str)],
    most_files: usize,
}

const FUSE: Folder = Folder { path: "fuse/", types: &[("Fs", "fs")], most_files: 3 };
const STORE: Folder = Folder {
    path: "store/",
    types: &[
        ("Store", "store"),
        ("Survivors", "survivors"),
        ("Removing", "removing"),
        ("Capacity", "capacity"),
        ("Records", "records"),
        ("Horizon", "horizon"),
        ("Disk", "disk"),
        ("Index", "index"),
    ],
    most_files: 8,
};

/// A function or a method call, and its type if that is one of the folder's.
struct Method {
    name: String,
    is_private: bool,
    of: Option<&'static str>,
}

#[derive(Default)]
struct Methods {
    defined: Vec<Method>,
    called: Vec<Method>,
}

impl Methods {
    /// `within` is the type of the enclosing `impl`.
    fn read(&mut self, tokens: TokenStream, folder: &Folder, within: Option<&'static str>) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let word = |at: usize, back: usize| match at.checked_sub(back).map(|at| &tokens[at]) {
            Some(TokenTree::Group(_)) | None => String::new(),
            Some(token) => token.to_string(),
        };
        let mut next_impl = None;
        for (at, token) in tokens.iter().enumerate() {
            match token {
                TokenTree::Ident(name) if word(at, 1) == "fn" => {
                    let is_private = word(at, 2) != "pub" && word(at, 3) != "pub";
                    self.defined.push(Method { name: name.to_string(), is_private, of: within });
                }
                TokenTree::Ident(name)
                    if word(at, 1) == "impl" || word(at, 1) == ">" && word(at, 5) == "impl" =>
                {
                    next_impl = folder.types.iter().map(|(of, _)| *of).find(|of| name == of);
                }
                TokenTree::Group(_) if word(at, 2) == "mod" && word(at, 1) == "tests" => {}
                TokenTree::Group(group) => {
                    if group.delimiter() == Delimiter::Parenthesis && word(at, 2) == "." {
                        // `self.disk.sync()`, `self.records().child()` and `self.index.lock().get()`.
                        let back = match (word(at, 3).as_str(), word(at, 4).as_str()) {
                            ("", "lock") => 6,
                            ("", _) => 4,
                            _ => 3,
                        };
                        let receiver = word(at, back);
                        let named =
                            folder.types.iter().find(|(_, name)| *name == receiver).map(|(of, _)| *of);
                        self.called.push(Method {
                            name: word(at, 1),
                            is_private: false,
                            of: if receiver == "self" { within } else { named },
                        });
                    }
                    self.read(group.stream(), folder, next_impl.take().or(within));
                }
                _ => {}
            }
        }
    }
}

/// The largest set of files of a folder of which each reaches every other by calls.
fn largest_circle<'a>(sources: &'a [(String, String)], folder: &Folder) -> BTreeSet<&'a str> {
    let mut files = BTreeMap::<&str, Methods>::new();
    for (file, text) in
        sources.iter().filter(|(file, _)| !file.contains("tests") && !file.ends_with("model.rs"))
    {
        files.entry(file).or_default().read(
            text.parse().unwrap_or_else(|e| panic!("{file}: {e}")),
            folder,
            None,
        );
    }
    let mut owners = BTreeMap::<&str, Vec<(&str, &Method)>>::new();
    for (file, methods) in &files {
        methods
            .defined
            .iter()
            .for_each(|method| owners.entry(&method.name).or_default().push((file, method)));
    }
    let owner = |call: &Method| match owners.get(call.name.as_str())?.as_slice() {
        // `Vec` has a method of this name too.
        _ if call.of.is_none() && call.name == "capacity" => None,
        [(file, method)] if call.of.is_none() => (!method.is_private).then_some(*file),
        all => {
            all.iter().find(|(_, method)| call.of.is_some() && method.of == call.of).map(|(file, _)| *file)
        }
    };
    let reached_from = |start: &str| {
        let (mut reached, mut open) = (BTreeSet::new(), vec![&files[start]]);
        while let Some(methods) = open.pop() {
            let callees =
                methods.called.iter().filter_map(owner).filter(|file| file.starts_with(folder.path));
            open.extend(callees.filter(|file| reached.insert(*file)).map(|file| &files[file]));
        }
        reached
    };
    let inside = files.keys().copied().filter(|file| file.starts_with(folder.path));
    let reach: BTreeMap<&str, BTreeSet<&str>> = inside.map(|file| (file, reached_from(file))).collect();
    let circle =
        |file: &str| reach[file].iter().copied().filter(|other| reach[other].contains(file)).collect();
    reach.keys().map(|file| circle(file)).max_by_key(BTreeSet::len).unwrap_or_default()
}

#[test]
fn circles_of_calls_join_few_files() {
    let sources = super::sources("src");
    for folder in [FUSE, STORE] {
        let circle = largest_circle(&sources, &folder);
        assert!(
            circle.len() <= folder.most_files,
            "{circle:?} call each other: move what they share to a file that calls none of them"
        );
    }
}

#[test]
fn a_circle_is_found_through_owners() {
    let files = |last: &str| {
        let file = |name: &str, of: &str, body: &str| {
            (format!("store/{name}.rs"), format!("impl{of} {{ fn run(&self) {{ {body} }} }}"))
        };
        [
            file("a", " Store", "self.records().run()"),
            file("b", "<'a> Records<'a>", "self.disk.run()"),
            file("c", " Disk", last),
        ]
    };
    assert_eq!(largest_circle(&files("store.run()"), &STORE).len(), 3);
    assert_eq!(largest_circle(&files("other.run()"), &STORE).len(), 0);
}

#[test]
fn a_circle_is_found_through_the_filesystem() {
    let files = |last: &str| {
        let file = |name: &str, body: &str| {
            (format!("fuse/{name}.rs"), format!("impl Fs {{ pub fn {name}(&self) {{ {body} }} }}"))
        };
        let store = ("store.rs".to_owned(), "fn a() {} fn b() {} fn c() {}".to_owned());
        [file("a", "self.b()"), file("b", "run(|fs| fs.c())"), file("c", "other.d()"), file("d", last), store]
    };
    assert_eq!(largest_circle(&files("self.a()"), &FUSE).len(), 4);
    assert_eq!(largest_circle(&files("self.store.a()"), &FUSE).len(), 0);
}
