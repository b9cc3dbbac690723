//! A seeded simulation of the whole store. It runs every operation under full disks, errors and crashes, and compares
//! the store with a simple in-memory model.
//!
//! A seed chooses the settings and a sequence of steps (a *history*). The store runs in one thread, and its background
//! work is a step like any other, so a history is reproducible. (Eviction reads the clock, so its choice of victims may
//! differ; the checks allow every choice.) A failure prints its seed and a shortened history.
//!
//! | variable | meaning |
//! |---|---|
//! | `FENCEFS_TEST_SEED` | runs only this seed; if a duration is set too, starts at this seed |
//! | `FENCEFS_TEST_SIMULATION_SECONDS` | runs consecutive seeds for this long in each of the three groups; by default the clock gives the first seed |
//! | `FENCEFS_TEST_SIMULATION_FS` | `ext4` (the default), `xfs` or `btrfs` |

mod actions;
mod checks;
mod disk;
mod fairness;
mod floods;
mod full_disk;
mod generator;
mod isolation;
mod limits;
mod lost_writes;
mod model;
mod open_files;
mod regressions;
mod rest;
mod skips;
mod steps;
mod survivors;
mod world;

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use disk::Disk;
use generator::Generator;
use limits::Binding;
use skips::Group;
use steps::Step;
use world::{Setup, World};

/// The seeds that run if no environment variable selects others.
const SEEDS: RangeInclusive<u64> = 1..=72;
/// The default seeds for runs that drive the store to a limit. They cycle through the kinds of limit.
const PRESSING_SEEDS: RangeInclusive<u64> = 1..=20;
/// The default seeds for runs that test isolation, in which one tenant stays within its reserved bytes.
const GUARDED_SEEDS: RangeInclusive<u64> = 1..=12;
const STEPS_PER_SEED: usize = 300;
/// The most time spent on shortening a sequence of steps that failed.
const SHORTENING: Duration = Duration::from_secs(40);

/// The result of a step's checks. In an error, the text before the first colon names the rule that was broken.
type Verdict = Result<(), String>;

/// Runs the steps that `next` gives on a new store. If a step fails, returns the history up to that step and the
/// failure.
fn run(
    disk: &Disk,
    setup: Setup,
    mut next: impl FnMut(&World<'_>) -> Option<Step>,
) -> Option<(Vec<Step>, String)> {
    let mut history = Vec::new();
    let ran = catch_unwind(AssertUnwindSafe(|| -> Verdict {
        let mut world = World::new(disk, setup);
        while let Some(step) = next(&world) {
            history.push(step.clone());
            world.step(&step)?;
        }
        Ok(())
    }));
    let verdict = ran.unwrap_or_else(|panic| {
        let text =
            panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(format!("panic: {}", text.unwrap_or("without a message")))
    });
    verdict.err().map(|failure| (history, failure))
}

/// Shortens a failing history. Drops ever smaller groups of consecutive steps, and then single faults, keeping each
/// change after which the same check still fails.
fn shorten(disk: &Disk, setup: Setup, mut failed: (Vec<Step>, String)) -> (Vec<Step>, String) {
    let deadline = Instant::now() + SHORTENING;
    let rule = |failure: &str| failure.split(':').next().map(str::to_owned);
    let broken = rule(&failed.1);
    let replay = |steps: Vec<Step>| {
        let mut steps = (Instant::now() < deadline).then_some(steps)?.into_iter();
        run(disk, setup, |_| steps.next()).filter(|(_, failure)| rule(failure) == broken)
    };
    let mut length = failed.0.len().div_ceil(2);
    while length > 0 {
        let before = failed.0.len();
        let mut end = failed.0.len().saturating_sub(1);
        while end > 0 {
            let begin = end.saturating_sub(length);
            failed = replay([&failed.0[..begin], &failed.0[end..]].concat()).unwrap_or(failed);
            end = begin.min(failed.0.len());
        }
        if length > 1 || failed.0.len() == before {
            length /= 2;
        }
    }
    for at in 0..failed.0.len() {
        let mut steps = failed.0.clone();
        if steps.get_mut(at).and_then(|step| step.fault.take()).is_some() {
            failed = replay(steps).unwrap_or(failed);
        }
    }
    failed
}

fn number_from(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a whole number")))
}

/// Runs the seeds that the environment variables select, or else the seeds in `usual`. Panics at the first failure, and
/// prints its shortened history.
fn simulate(disk: &Disk, group: Group, usual: RangeInclusive<u64>, draw: impl Fn(u64) -> (Setup, Generator)) {
    let duration = number_from("FENCEFS_TEST_SIMULATION_SECONDS").map(Duration::from_secs);
    let seeds = match (number_from("FENCEFS_TEST_SEED"), duration) {
        (Some(seed), None) => seed..=seed,
        (first, Some(_)) => first.unwrap_or_else(|| crate::os::Timespec::now().millis())..=u64::MAX,
        (None, None) => usual.clone(),
    };
    let begin = Instant::now();
    let first = *seeds.start();
    let mut count = 0;
    for seed in seeds.take_while(|_| duration.is_none_or(|most| begin.elapsed() < most)) {
        let (setup, mut generator) = draw(seed);
        if let Some(failed) = run(disk, setup, |world| generator.next(world)) {
            let steps = failed.0.len();
            let elapsed = begin.elapsed();
            let (history, failure) = shorten(disk, setup, failed);
            let history: String = history.iter().map(|step| format!("  {step}\n")).collect();
            panic!(
                "FENCEFS_TEST_SEED={seed} fails at step {steps}, after {elapsed:.0?}. {setup:?}\n{history}{failure}"
            );
        }
        count += 1;
    }
    eprintln!("{count} seeds from {first} on, of {STEPS_PER_SEED} steps each, in {:.0?}", begin.elapsed());
    let rare = skips::rarely_run();
    let never = skips::never_run(group);
    eprint!("{}", skips::take_report());
    // Fail if a check was nearly always skipped, unless only a few seeds ran, whose settings can skip it throughout.
    assert!(
        count < usual.clone().count() || rare.is_empty(),
        "these checks are nearly always excused: {rare:?}"
    );
    // Every check must have run, but only if the default seeds ran on a disk that can fill up, as some checks need.
    let is_usual = first == *usual.start() && count >= usual.count() && disk.is_mounted();
    assert!(!is_usual || never.is_empty(), "these checks never ran: {never:?}");
}

#[test]
fn the_store_agrees_with_a_map_whatever_happens() {
    let _global = super::GLOBAL.lock();
    simulate(&Disk::new(), Group::Anything, SEEDS, |seed| {
        (Setup::of(seed), Generator::new(seed, STEPS_PER_SEED))
    });
}

#[test]
fn every_limit_is_kept_ahead_of_time_and_blocks_no_put_that_fits() {
    let _global = super::GLOBAL.lock();
    let disk = Disk::of("ext4 with few inodes");
    if disk.is_mounted() {
        simulate(&disk, Group::Pressing, PRESSING_SEEDS, |seed| {
            let binding = Binding::ALL[seed as usize % Binding::ALL.len()];
            (Setup::pressing(seed, binding), Generator::pressing(seed, STEPS_PER_SEED))
        });
    }
}

#[test]
fn a_tenant_within_its_reserve_loses_nothing_whatever_the_others_do() {
    let _global = super::GLOBAL.lock();
    simulate(&Disk::new(), Group::Guarded, GUARDED_SEEDS, |seed| {
        (Setup::guarded(seed), Generator::guarded(seed, STEPS_PER_SEED))
    });
}
