//! Which file of `src/fuse` calls whose methods. Calls through `impl Fs` need no import, so `circles.rs` does not see them.
//!
//! A call counts if its receiver is the filesystem, or if only one function in the crate has its name.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The most files that may call each other in a circle.
const MOST_FILES: usize = 3;

/// A function or a method call, and whether it is known to be of `Fs`.
#[derive(PartialEq, Eq)]
struct Method {
    name: String,
    is_of_fs: bool,
}

#[derive(Default)]
struct Methods {
    defined: Vec<Method>,
    called: Vec<Method>,
}

impl Methods {
    fn read(&mut self, tokens: TokenStream, in_fs: bool) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let word = |at: usize, back: usize| match at.checked_sub(back).map(|at| &tokens[at]) {
            Some(TokenTree::Group(_)) | None => String::new(),
            Some(token) => token.to_string(),
        };
        for (at, token) in tokens.iter().enumerate() {
            match token {
                TokenTree::Ident(name) if word(at, 1) == "fn" => {
                    self.defined.push(Method { name: name.to_string(), is_of_fs: in_fs });
                }
                TokenTree::Group(_) if word(at, 2) == "mod" && word(at, 1) == "tests" => {}
                TokenTree::Group(group) => {
                    if group.delimiter() == Delimiter::Parenthesis && word(at, 2) == "." {
                        let receiver = word(at, 3);
                        let is_of_fs = receiver == "fs" || receiver == "self" && in_fs;
                        self.called.push(Method { name: word(at, 1), is_of_fs });
                    }
                    self.read(group.stream(), in_fs || word(at, 2) == "impl" && word(at, 1) == "Fs");
                }
                _ => {}
            }
        }
    }
}

/// The largest set of files below `fuse/` of which each reaches every other by calls.
fn largest_circle(sources: &[(String, String)]) -> BTreeSet<&str> {
    let mut files = BTreeMap::<&str, Methods>::new();
    for (file, text) in
        sources.iter().filter(|(file, _)| !file.contains("tests") && !file.ends_with("model.rs"))
    {
        files.entry(file).or_default().read(text.parse().unwrap_or_else(|e| panic!("{file}: {e}")), false);
    }
    let mut owners = BTreeMap::<&str, Vec<(&str, &Method)>>::new();
    for (file, methods) in &files {
        methods
            .defined
            .iter()
            .for_each(|method| owners.entry(&method.name).or_default().push((file, method)));
    }
    let owner = |call: &Method| match owners.get(call.name.as_str())?.as_slice() {
        [(file, _)] => Some(*file),
        several => several.iter().find(|(_, method)| call.is_of_fs && *method == call).map(|(file, _)| *file),
    };
    let reached_from = |start: &str| {
        let (mut reached, mut open) = (BTreeSet::new(), vec![&files[start]]);
        while let Some(methods) = open.pop() {
            let callees = methods.called.iter().filter_map(owner).filter(|file| file.starts_with("fuse/"));
            open.extend(callees.filter(|file| reached.insert(*file)).map(|file| &files[file]));
        }
        reached
    };
    let inside = files.keys().copied().filter(|file| file.starts_with("fuse/"));
    let reach: BTreeMap<&str, BTreeSet<&str>> = inside.map(|file| (file, reached_from(file))).collect();
    let circle =
        |file: &str| reach[file].iter().copied().filter(|other| reach[other].contains(file)).collect();
    reach.keys().map(|file| circle(file)).max_by_key(BTreeSet::len).unwrap_or_default()
}

#[test]
fn no_circle_of_calls_joins_more_than_three_files() {
    let sources = super::sources("src");
    let circle = largest_circle(&sources);
    assert!(
        circle.len() <= MOST_FILES,
        "{circle:?} call each other: move what they share to a file that calls none of them"
    );
}

#[test]
fn a_circle_is_found_through_the_filesystem() {
    let files = |last: &str| {
        let file = |name: &str, body: &str| {
            (format!("fuse/{name}.rs"), format!("impl Fs {{ fn {name}(&self) {{ {body} }} }}"))
        };
        let store = ("store.rs".to_owned(), "fn a() {} fn b() {} fn c() {}".to_owned());
        [file("a", "self.b()"), file("b", "run(|fs| fs.c())"), file("c", "other.d()"), file("d", last), store]
    };
    assert_eq!(largest_circle(&files("self.a()")).len(), 4);
    assert_eq!(largest_circle(&files("self.store.a()")).len(), 0);
}
