//! Several processes put, get, list and unlink the same keys beside removals, and each key's history must be
//! linearizable. Hosts share no values, so a removal counts as a call on every host's key.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::linearizable::{Call, Effect, first_wrong};
use super::{Random, seed};
use crate::fleet::fleet;
use crate::harness::{Mount, each, wait_until};
use crate::removal::PATIENCE;

const CLIENTS_PER_HOST: usize = 4;
const REMOVALS_PER_ROUND: usize = 8;
/// How many values a host publishes between two removals, at least.
const PUTS_BETWEEN: u64 = 20;
/// What a removal asks for, and how the keys in its scope begin.
const SCOPES: [(&str, &str); 4] =
    [("tenant=a", "a/"), ("tenant=b", "b/"), ("tenant=a mode=logical", "a/"), ("scope=global", "")];

/// The clock of the clients.
fn now() -> u64 {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap().as_nanos() as u64
}

/// Makes one removal at any host. On a single host, its acceptance is enough.
fn remove(hosts: &[Mount], random: &mut Random) -> (&'static str, Call) {
    let host = &hosts[random.next() as usize % hosts.len()];
    let (scope, prefix) = SCOPES[random.next() as usize % SCOPES.len()];
    let wait = if hosts.len() > 1 || random.next().is_multiple_of(2) { " wait=60s" } else { "" };
    let before = host.publications();
    assert!(
        wait_until(PATIENCE, || host.publications() >= before + PUTS_BETWEEN),
        "the clients store nothing"
    );
    let begun = now();
    let (done, reply) = host.control(&format!("remove-all {scope}{wait}"));
    assert_eq!(done, Ok(()), "{reply}");
    (prefix, Call { begun, ended: now(), effect: Effect::Removed })
}

/// Records the history of each key of each host, beginning with empty tenants.
fn record(hosts: &[Mount], random: &mut Random) -> BTreeMap<(usize, String), Vec<Call>> {
    let scratch = tempfile::tempdir().unwrap();
    let stop = scratch.path().join("stop");
    let mut clients = Vec::new();
    for (number, host) in (0..hosts.len()).cycle().take(CLIENTS_PER_HOST * hosts.len()).enumerate() {
        let mut client = hosts[host].peer();
        client.run(include_str!("history_client.py"));
        client.run("os.chdir(R); [os.makedirs(tenant, exist_ok=True) for tenant in TENANTS]");
        client.begin(&format!("record({}, {number} << 32, '{}')", random.next(), stop.display()));
        clients.push((host, client));
    }
    let removals: Vec<_> = (0..REMOVALS_PER_ROUND).map(|_| remove(hosts, random)).collect();
    fs::write(stop, "").unwrap();
    let mut histories = BTreeMap::<_, Vec<Call>>::new();
    for (host, mut client) in clients {
        let mut answer = client.finish();
        assert!(answer.get("ok").is_some(), "{answer}");
        let calls: Vec<(u64, u64, String, String, u64)> =
            serde_json::from_value(answer["ok"].take()).unwrap();
        for (begun, ended, key, effect, number) in calls {
            let effect = match effect.as_str() {
                "put" => Effect::Put(number),
                "got" => Effect::Got(number),
                "listed" => Effect::Listed(number as usize),
                "unlinked" => Effect::Unlinked,
                "missed" => Effect::Missed,
                other => panic!("{other} is no effect"),
            };
            histories.entry((host, key)).or_default().push(Call { begun, ended, effect });
        }
    }
    for ((_, key), calls) in &mut histories {
        calls.extend(removals.iter().filter(|(prefix, _)| key.starts_with(prefix)).map(|(_, call)| call));
    }
    hosts[0].control("remove-all scope=global wait=60s").0.unwrap();
    histories
}

/// Records and checks one round.
fn check_round(hosts: &[Mount]) {
    let seed = seed();
    let mut histories = record(hosts, &mut Random(seed));
    eprintln!("FENCEFS_TEST_SEED={seed}: {} calls", histories.values().map(Vec::len).sum::<usize>());
    for ((host, key), calls) in &mut histories {
        if let Some(wrong) = first_wrong(calls) {
            calls.retain(|call| call.begun < wrong.ended);
            calls.sort_by_key(|call| call.ended);
            let last: Vec<_> = calls.iter().rev().take(16).rev().map(|call| format!("{call:?}")).collect();
            panic!("no order explains {wrong:?} of {key} on host {host}:\n{}", last.join("\n"));
        }
    }
    for calls in histories.values_mut() {
        calls.retain(|call| call.effect != Effect::Removed);
    }
    assert!(histories.values().any(|calls| first_wrong(calls).is_some()), "no client has noticed a removal");
}

/// Repeats both tests, for the soak.
pub(super) fn repeat_for(time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        the_calls_on_one_host_are_linearizable();
        the_calls_in_a_fleet_are_linearizable();
    }
}

#[test]
fn the_calls_on_one_host_are_linearizable() {
    each(|m| check_round(std::slice::from_ref(m)));
}

#[test]
fn the_calls_in_a_fleet_are_linearizable() {
    let Some((_cluster, hosts)) = fleet::<2>(1) else { return };
    check_round(&hosts);
}
