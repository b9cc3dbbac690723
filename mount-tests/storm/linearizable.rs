//! Checks that the calls on one key are linearizable: each takes effect at one moment between its start and its end.
//!
//! The checker follows the history, and keeps every state that the key and the calls in progress can be in. Unlike
//! a search through whole orders, this takes time in proportion to the history's length.

use std::collections::{BTreeSet, HashSet};

/// What a call has done to a key, or seen of it. Values are known by their serial numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Put(u64),
    Got(u64),
    /// A get or an unlink has found no key.
    Missed,
    /// A listing has shown the key this many times.
    Listed(usize),
    Unlinked,
    Removed,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    pub(super) begun: u64,
    pub(super) ended: u64,
    pub(super) effect: Effect,
}

/// The key's value, and the calls in progress that have taken effect.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct State {
    value: Option<u64>,
    done: BTreeSet<usize>,
}

impl State {
    /// The state after the call `number`, if that can take effect now.
    fn after(&self, number: usize, effect: Effect) -> Option<State> {
        let value = match (effect, self.value) {
            (Effect::Put(new), _) => Some(new),
            (Effect::Got(got), Some(value)) if got == value => self.value,
            (Effect::Listed(1), Some(_)) => self.value,
            (Effect::Missed | Effect::Listed(0), None)
            | (Effect::Unlinked, Some(_))
            | (Effect::Removed, _) => None,
            _ => return None,
        };
        let mut done = self.done.clone();
        done.insert(number).then_some(State { value, done })
    }
}

/// The first call that no order explains. The key is absent at first.
pub(super) fn first_wrong(calls: &[Call]) -> Option<Call> {
    let mut events: Vec<_> =
        calls.iter().zip(0..).flat_map(|(call, n)| [(call.begun, n), (call.ended, n)]).collect();
    events.sort_unstable();
    let mut states = HashSet::from([State::default()]);
    let mut running = BTreeSet::<usize>::new();
    for (_, number) in events {
        if running.insert(number) {
            continue;
        }
        let mut seen = states.clone();
        let mut waiting: Vec<State> = states.drain().collect();
        while let Some(mut state) = waiting.pop() {
            if state.done.remove(&number) {
                states.insert(state);
            } else {
                let next = running.iter().filter_map(|n| state.after(*n, calls[*n].effect));
                waiting.extend(next.filter(|next| seen.insert(next.clone())));
            }
        }
        if states.is_empty() {
            return Some(calls[number]);
        }
        running.remove(&number);
    }
    None
}

#[test]
fn wrong_histories_are_rejected() {
    use Effect::*;
    let is_right = |after_put: &[(u64, u64, Effect)]| {
        let calls = [(0, 1, Put(1))].iter().chain(after_put);
        first_wrong(&Vec::from_iter(calls.map(|&(begun, ended, effect)| Call { begun, ended, effect })))
            .is_none()
    };
    assert!(is_right(&[(2, 9, Put(2)), (3, 4, Got(1)), (5, 6, Got(2))]));
    assert!(is_right(&[(2, 9, Removed), (3, 4, Put(2)), (5, 6, Listed(1)), (7, 8, Missed)]));
    assert!(is_right(&[(2, 5, Missed), (3, 4, Unlinked)]));
    assert!(!is_right(&[(2, 3, Removed), (4, 5, Got(1))]), "a removed value is read");
    assert!(!is_right(&[(2, 3, Removed), (4, 5, Listed(1))]), "a removed key is listed");
    assert!(!is_right(&[(2, 3, Listed(2))]), "a key is listed twice");
    assert!(!is_right(&[(2, 5, Put(2)), (3, 4, Listed(0))]), "an overwrite hides its key");
    assert!(!is_right(&[(2, 9, Put(2)), (3, 4, Got(2)), (5, 6, Got(1))]), "an old value returns");
    assert!(!is_right(&[(2, 3, Missed)]), "a value is lost");
    assert!(!is_right(&[(2, 4, Unlinked), (3, 5, Unlinked)]), "one key is unlinked twice");
    assert!(
        !is_right(&[(2, 11, Removed), (3, 4, Missed), (5, 6, Put(2)), (7, 8, Missed)]),
        "a removal acts twice"
    );
}
