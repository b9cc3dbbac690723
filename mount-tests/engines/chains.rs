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
