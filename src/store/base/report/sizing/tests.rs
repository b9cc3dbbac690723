//! Tests that compare the estimator's predictions with caches that really have the estimated sizes.

use super::estimator::{HitRatioEstimator, KeyUse, MAX_SAMPLED_KEYS};
use super::miniature::SimulatedByteLimits;
use super::tally::SIMULATED_QUOTA_FACTORS;
use crate::config::{EvictOptions, PolicyName};
use crate::key::TenantNumber;
use crate::random::Random;
use crate::store::base::policy::{self, Admission, Slot, VictimVerdict};

const BYTES: u64 = 4096;

fn estimator(policy: PolicyName) -> HitRatioEstimator {
    HitRatioEstimator::new(policy, EvictOptions::default())
}

/// A use of a block in a store with room for `store_keys`.
fn access(tenant: TenantNumber, block: u64, store_keys: u64) -> KeyUse {
    let limits = SimulatedByteLimits { store_bytes: store_keys * BYTES, tenant_bytes: None };
    let digest = Random(u64::from(tenant.0) << 40 | block).next();
    KeyUse { digest, tenant, bytes: BYTES, limits, is_evictable: true }
}

fn ratios(estimator: &HitRatioEstimator, tenant: Option<TenantNumber>) -> Vec<f64> {
    estimator.estimates(tenant, 0).estimates.iter().map(|estimate| estimate.hit_ratio).collect()
}

/// Conversations that share their first block and grow with each turn. Recent ones are likelier to go on.
fn conversations(requests: usize) -> Vec<Vec<u64>> {
    let mut random = Random(7);
    let mut blocks = 1..;
    let mut all: Vec<Vec<u64>> = Vec::new();
    for _ in 0..requests {
        let reach = 1 << (7 + random.below(6));
        let earlier = all.len().checked_sub(1 + random.below(reach)).filter(|_| random.below(2) == 0);
        let mut prompt = earlier.map_or_else(|| vec![0], |at| all[at].clone());
        prompt.extend(blocks.by_ref().take(1 + random.below(16)));
        all.push(prompt);
    }
    all
}

/// Plays requests through a cache of `keys` blocks, as an engine does, and returns its share of prefix hits.
fn play(
    requests: &[Vec<u64>],
    name: PolicyName,
    keys: u64,
    mut watching: Option<&mut HitRatioEstimator>,
) -> f64 {
    let mut policy = policy::new(name, EvictOptions::default());
    let mut hits = 0;
    let mut uses = 0;
    for request in requests {
        let prefix = request.iter().take_while(|block| policy.heat(**block as Slot).is_some()).count();
        hits += prefix;
        for (at, &block) in request.iter().enumerate() {
            uses += 1;
            let used = access(TenantNumber(0), block, keys);
            let slot = block as Slot;
            let is_there = policy.heat(slot).is_some();
            if is_there {
                policy.touch(slot, at.checked_sub(1).map(|before| request[before] as Slot));
            } else {
                if policy.len() as u64 >= keys {
                    let victim = policy.victim(None, &mut |_| VictimVerdict::Goes).slot.unwrap();
                    policy.evicted(victim, access(TenantNumber(0), victim.into(), keys).digest);
                }
                let after = at.checked_sub(1).map(|before| request[before] as Slot);
                policy.insert(slot, Admission { key: used.digest, after });
            }
            match watching.as_deref_mut() {
                None => {}
                Some(estimator) if at < prefix => estimator.record_hit(used),
                Some(estimator) => {
                    if at == prefix {
                        estimator.record_miss(used.digest);
                    }
                    let temporary = access(TenantNumber(0), (1 << 32) + uses, keys);
                    estimator.record_written_value(temporary, false);
                    estimator.record_rename(temporary.digest, used, is_there);
                }
            }
        }
    }
    hits as f64 / uses as f64
}

#[test]
fn sampled_estimates_are_within_two_points_of_real_caches() {
    let requests = conversations(8000);
    let keys = 5000;
    let policy = PolicyName::MqChain;
    let mut estimator = estimator(policy);
    let now = play(&requests, policy, keys, Some(&mut estimator));
    assert!(estimator.sampled_keys() <= MAX_SAMPLED_KEYS, "fewer than the 40,000 keys of the largest size");
    assert!((estimator.estimates(None, 0).hit_ratio.unwrap() - now).abs() < 0.01);
    let real =
        SIMULATED_QUOTA_FACTORS.map(|factor| play(&requests, policy, (keys as f64 * factor) as u64, None));
    let estimated = ratios(&estimator, None);
    assert!(real[3] - real[0] > 0.15, "the sizes must differ: {real:?}");
    assert!((0..4).all(|at| (real[at] - estimated[at]).abs() < 0.02), "{real:?} {estimated:?}");
}

/// Ten rounds over 300 keys. Under LRU, a cache that holds them all hits nine times in ten, and a smaller one never.
fn cycle(mut each: impl FnMut(u64)) {
    (0..3000).for_each(|n| each(n % 300));
}

#[test]
fn a_tenant_s_own_quota_is_scaled_too() {
    let mut estimator = estimator(PolicyName::Lru);
    cycle(|block| {
        for (tenant, quota_keys) in [(1, 100), (2, 200)] {
            let mut used = access(TenantNumber(tenant), block, 10_000);
            used.limits.tenant_bytes = Some(quota_keys * BYTES);
            estimator.record_written_value(used, false);
        }
    });
    assert_eq!(ratios(&estimator, Some(TenantNumber(1))), [0.0, 0.0, 0.9, 0.9]);
    assert_eq!(ratios(&estimator, Some(TenantNumber(2))), [0.0, 0.9, 0.9, 0.9]);
    assert_eq!(ratios(&estimator, None), [0.0, 0.45, 0.9, 0.9]);
    let filled: Vec<bool> =
        estimator.estimates(Some(TenantNumber(1)), 0).estimates.iter().map(|e| e.filled).collect();
    assert_eq!(filled, [true, true, false, false]);
}

#[test]
fn little_traffic_tells_nothing() {
    let mut estimator = estimator(PolicyName::Lru);
    cycle(|block| estimator.record_written_value(access(TenantNumber(1), block, 100), false));
    estimator.record_written_value(access(TenantNumber(2), 0, 100), false);
    assert_eq!(
        [1, 2, 3].map(|t| estimator.estimates(Some(TenantNumber(t)), 0).hit_ratio),
        [Some(0.0), None, None]
    );
    estimator.reset_counts_after_quota_change(None);
    assert_eq!(estimator.estimates(None, 0).hit_ratio, None);
}

#[test]
fn what_is_deleted_or_overwritten_is_a_hit_at_no_size() {
    let ways: [fn(&mut HitRatioEstimator, KeyUse); 3] = [
        |estimator, used| estimator.record_written_value(used, true),
        |estimator, used| {
            estimator.record_written_value(used, false);
            estimator.record_unlink(used.digest);
        },
        |estimator, used| {
            estimator.forget_tenant(used.tenant);
            estimator.record_written_value(used, false);
        },
    ];
    for way in ways {
        let mut estimator = estimator(PolicyName::Lru);
        cycle(|block| way(&mut estimator, access(TenantNumber(1), block, 1000)));
        assert_eq!(ratios(&estimator, None), [0.0; 4]);
    }
}

#[test]
fn a_miss_counts_once_whether_or_not_a_put_follows() {
    let mut estimator = estimator(PolicyName::Lru);
    cycle(|block| {
        let used = access(TenantNumber(1), block, 100);
        estimator.record_miss(used.digest);
        estimator.record_miss(used.digest);
        estimator.record_written_value(used, false);
    });
    assert_eq!(ratios(&estimator, None), [0.0, 0.0, 0.9, 0.9]);
    (0..300).for_each(|block| estimator.record_miss(access(TenantNumber(1), block, 100).digest));
    assert_eq!(ratios(&estimator, None)[3], 0.9091);
}

#[test]
fn keys_from_before_the_start_hit_in_larger_stores() {
    let mut estimator = estimator(PolicyName::Lru);
    cycle(|block| estimator.record_hit(access(TenantNumber(1), block, 300)));
    assert_eq!(ratios(&estimator, None), [0.0, 1.0, 1.0, 1.0]);
}

#[test]
fn a_tenant_that_never_evicts_keeps_its_room() {
    let mut estimator = estimator(PolicyName::Lru);
    (0..200).for_each(|block| {
        estimator.record_written_value(
            KeyUse { is_evictable: false, ..access(TenantNumber(2), block, 200) },
            false,
        )
    });
    cycle(|block| estimator.record_written_value(access(TenantNumber(1), block, 200), false));
    assert_eq!(ratios(&estimator, Some(TenantNumber(1))), [0.0, 0.0, 0.9, 0.9]);
}

#[test]
fn the_sample_is_bounded_and_recovers_when_values_grow() {
    let mut estimator = estimator(PolicyName::Lru);
    for block in 0..3 * MAX_SAMPLED_KEYS as u64 {
        estimator.record_written_value(access(TenantNumber(1), block, 20_000), false);
        assert!(estimator.sampled_keys() <= MAX_SAMPLED_KEYS);
    }
    // 100 of these large values fill the store. The exact ratios below result only if the estimator has started
    // over and samples every key.
    let large = |block| KeyUse { bytes: 200 * BYTES, ..access(TenantNumber(2), block, 20_000) };
    (1000..3000).for_each(|block| estimator.record_written_value(large(block), false));
    estimator.reset_counts_after_quota_change(None);
    cycle(|block| estimator.record_written_value(large(block), false));
    assert_eq!(ratios(&estimator, None), [0.0, 0.0, 0.9, 0.9]);
}

#[test]
fn a_restored_estimator_goes_on_as_the_saved_one_would() {
    let put = |estimator: &mut HitRatioEstimator, tenant, blocks: std::ops::Range<u64>| {
        blocks.for_each(|block| {
            let used = KeyUse { tenant, ..access(TenantNumber(0), block, 1000) };
            estimator.record_written_value(used, false);
        });
    };
    let mut old = estimator(PolicyName::Lru);
    put(&mut old, TenantNumber(3), 0..3000);
    let saved = serde_json::to_string(&old.save([(TenantNumber(3), "a".to_owned())].into(), 7)).unwrap();
    let restored = |quota_bytes| {
        let mut new = estimator(PolicyName::Lru);
        new.restore(&serde_json::from_str(&saved).unwrap(), &[("a", TenantNumber(1))].into(), quota_bytes);
        new
    };
    let mut new = restored(7);
    put(&mut old, TenantNumber(3), 0..3000);
    put(&mut new, TenantNumber(1), 0..3000);
    assert_eq!(ratios(&new, Some(TenantNumber(1))), [0.0, 0.0, 0.5, 0.5]);
    assert_eq!(ratios(&new, None), ratios(&old, None));
    assert!(ratios(&restored(8), None).is_empty(), "the counts were made under another quota");
}
