//! A day in production, with the README's whole recipe. `scripts/soaklib` has the load, the events and the rules.

use std::process::Command;

use crate::harness::BINARY;
use crate::machine::{can_hand_over, can_mount_images};
use crate::storm::{number_from, seed};

/// A day takes about a minute, so the days take half of the soak's time.
#[test]
#[ignore = "takes minutes: scripts/soak"]
fn engines_meet_only_the_failures_that_the_manual_names() {
    if !can_mount_images() || !can_hand_over() {
        return;
    }
    let days = number_from("FENCEFS_TEST_SOAK_MINUTES", 2).div_ceil(2);
    for seed in (seed()..).take(days as usize) {
        eprintln!("FENCEFS_TEST_SEED={seed}");
        // The day has a deadline for each of its waits.
        let status = Command::new("python3")
            .args(["-B", "-m", "soaklib", BINARY, "--seed", &seed.to_string()])
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts"))
            .status()
            .unwrap();
        assert!(status.success(), "the day with seed {seed} has found faults, see above");
    }
}
