//! The trash of a logical removal is counted after the start.

use crate::harness::{Builder, can_mount, wait_until};
use crate::removal::PATIENCE;

#[test]
fn counting_the_trash_does_not_delay_a_start() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().env("FAILPOINTS", "removal.delete=return").mount();
    std::fs::write(m.key("old"), [1; 1 << 16]).unwrap();
    let generation = crate::fleet::submit(&m, "tenant=default mode=logical");
    crate::fleet::wait_complete(&m, generation);

    m.set_env("FAILPOINTS", "removal.count=pause;removal.delete=return");
    m.crash();
    assert_eq!(m.status_number("used_bytes"), 0);
    std::fs::write(m.key("new"), "").unwrap();

    m.set_env("FAILPOINTS", "removal.delete=return");
    m.crash();
    assert!(wait_until(PATIENCE, || m.status_number("used_bytes") >= 1 << 16), "{}", m.status());
    m.unset_env("FAILPOINTS");
    m.crash();
    assert!(wait_until(PATIENCE, || crate::removal::is_empty_dir(&m.store.join("data/.trash"))));
    assert!(wait_until(PATIENCE, || m.status_number("used_bytes") < 1 << 16), "{}", m.status());
}
