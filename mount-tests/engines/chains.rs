//! Prompts are evicted from their end, in whatever directories and by whatever threads they were used.

use super::engine;
use crate::harness::{Builder, can_mount};

/// Stores 40 prompts of 8 blocks, evicts some, and returns what is left of each: `#` for a block that is there.
fn survivors(path: &str, use_prompt: &str) -> Vec<String> {
    let m = Builder::new().size("32MiB").mount();
    let mut a = engine(&m);
    a.run(&format!(
        "prompts = [[{path}(8 * p + b) for b in range(8)] for p in range(40)]; value = bytes(65536)"
    ));
    a.run("pools = [concurrent.futures.ThreadPoolExecutor(1) for _ in range(4)]");
    a.run(&format!("for prompt in prompts:\n {use_prompt}"));
    // Some directories take a block, so step down until a prompt has lost part of its blocks.
    for percent in (40..70).rev() {
        m.control(&format!("evict to={percent}")).0.unwrap();
        m.wait_for_rest();
        let left = a.text("' '.join(''.join('.#'[os.path.basename(k) in os.listdir(os.path.dirname(k))] for k in p) for p in prompts)");
        if left.split(' ').any(|prompt| prompt.contains('#') && prompt.contains('.')) {
            return left.split(' ').map(str::to_owned).collect();
        }
    }
    panic!("no prompt was evicted in part");
}

fn assert_prefixes(path: &str, use_prompt: &str) {
    if can_mount() {
        let left = survivors(path, use_prompt);
        assert!(left.iter().all(|prompt| !prompt.contains(".#")), "{left:?}");
    }
}

#[test]
fn blocks_in_directories_of_their_own() {
    assert_prefixes("spread", "[put_renamed(k, value) for k in prompt]");
}

#[test]
fn blocks_that_a_pool_writes() {
    assert_prefixes(
        "flat",
        "[pools[n % 4].submit(put_renamed, k, value).result() for n, k in enumerate(prompt)]",
    );
}

#[test]
fn blocks_that_are_read_through_a_descriptor_for_writing() {
    assert_prefixes("flat", "[put_renamed(k, value) for k in prompt], [get(k, os.O_RDWR) for k in prompt]");
}

/// SGLang stores a hybrid model's side files first: a smaller index for each page, or a larger state for each prompt.
#[test]
fn a_full_store_of_files_of_two_sizes_holds_usable_prompts() {
    if !can_mount() {
        return;
    }
    for (side_files, side_kib) in [("pages", 16), ("pages[-1:]", 256)] {
        let m = Builder::new().size("16MiB").mount();
        let mut a = engine(&m);
        a.run(&format!(
            "prompts = [[flat(8 * p + b) for b in range(8)] for p in range(50)]
def side_files(pages): return [page + '.side' for page in {side_files}]
for pages in prompts:
    for path in side_files(pages): put_renamed(path, bytes({side_kib} << 10))
    for path in pages: put_renamed(path, bytes(64 << 10))"
        ));
        let held = a.int("sum(os.path.exists(page) for pages in prompts for page in pages)");
        let usable =
            a.int("8 * sum(all(map(os.path.exists, pages + side_files(pages))) for pages in prompts)");
        assert!(held < 400 && usable * 10 >= held * 8, "{side_files}: {usable} of {held} pages are usable");
    }
}
