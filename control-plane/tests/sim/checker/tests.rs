use proptest::prelude::*;

use super::*;

/// A register that supports reads, writes and compare-and-swap.
struct Register;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Op {
    Write(u8),
    Read(u8),
    /// Compare-and-swap: expected value, new value and whether it succeeded.
    Swap(u8, u8, bool),
}

impl Sequential for Register {
    type State = u8;
    type Op = Op;

    fn initial(&self) -> u8 {
        0
    }

    fn is_read_only(&self, op: &Op) -> bool {
        matches!(op, Op::Read(_) | Op::Swap(_, _, false))
    }

    fn step(&self, state: &u8, op: &Op) -> Option<u8> {
        match *op {
            Op::Write(value) => Some(value),
            Op::Read(value) => (value == *state).then_some(*state),
            Op::Swap(from, to, succeeded) => match (*state == from, succeeded) {
                (true, true) => Some(to),
                (false, false) => Some(*state),
                _ => None,
            },
        }
    }
}

fn call(op: Op, began: u64, ended: u64) -> Call<Op> {
    Call {
        op,
        began,
        ended: (ended != 0).then_some(ended),
    }
}

fn verdict(calls: &[Call<Op>]) -> Verdict {
    check(&Register, calls, 100_000)
}

#[test]
fn valid_histories_are_accepted() {
    let good: &[&[Call<Op>]] = &[
        &[],
        &[call(Op::Write(1), 1, 2), call(Op::Read(1), 3, 4)],
        // A read that overlaps with a write may return either value.
        &[
            call(Op::Write(1), 1, 6),
            call(Op::Read(0), 2, 3),
            call(Op::Read(1), 4, 5),
        ],
        // A write without a known outcome may take effect later.
        &[
            call(Op::Write(1), 1, 0),
            call(Op::Read(0), 2, 3),
            call(Op::Write(2), 4, 5),
            call(Op::Read(1), 6, 7),
        ],
        // It may also never take effect.
        &[call(Op::Write(1), 1, 0), call(Op::Read(0), 2, 3)],
        &[
            call(Op::Swap(0, 1, true), 1, 4),
            call(Op::Swap(0, 2, false), 2, 3),
            call(Op::Read(1), 5, 6),
        ],
    ];
    for calls in good {
        assert_eq!(verdict(calls), Verdict::Linearizable, "{calls:?}");
    }
}

#[test]
fn invalid_histories_are_rejected() {
    let bad: &[&[Call<Op>]] = &[
        // A stale read.
        &[call(Op::Write(1), 1, 2), call(Op::Read(0), 3, 4)],
        // The later of two reads returns the older value.
        &[
            call(Op::Write(1), 1, 6),
            call(Op::Read(1), 2, 3),
            call(Op::Read(0), 4, 5),
        ],
        // A value that was never written.
        &[call(Op::Write(1), 1, 2), call(Op::Read(7), 3, 4)],
        // A lost write.
        &[
            call(Op::Write(1), 1, 2),
            call(Op::Write(2), 3, 4),
            call(Op::Read(1), 5, 6),
        ],
        // Both swaps succeeded.
        &[call(Op::Swap(0, 1, true), 1, 3), call(Op::Swap(0, 2, true), 2, 4)],
        // A write without a known outcome cannot take effect before it started.
        &[call(Op::Read(1), 1, 2), call(Op::Write(1), 3, 0)],
    ];
    for calls in bad {
        assert!(matches!(verdict(calls), Verdict::Violation { .. }), "{calls:?}");
    }
}

#[test]
fn a_violation_contains_the_longest_partial_order() {
    let calls = [
        call(Op::Write(1), 1, 2),
        call(Op::Read(1), 3, 4),
        call(Op::Read(0), 5, 6),
    ];
    assert_eq!(verdict(&calls), Verdict::Violation { longest: vec![0, 1] });
}

#[test]
fn the_search_stops_at_its_step_limit() {
    let calls: Vec<_> = (0..24)
        .map(|n| call(Op::Write(n), 1, 100))
        .chain([call(Op::Read(99), 101, 102)])
        .collect();
    assert!(matches!(
        check(&Register, &calls, 1000),
        Verdict::Undecided { .. }
    ));
}

/// Returns whether any order of the calls is valid, by trying all of them.
fn has_valid_order(state: u8, calls: &[Call<Op>]) -> bool {
    let ends: Vec<_> = calls.iter().filter_map(|call| call.ended).collect();
    if ends.is_empty() {
        return true;
    }
    calls.iter().enumerate().any(|(index, call)| {
        let can_be_next = ends
            .iter()
            .all(|&end| call.began < end || call.ended == Some(end));
        let rest: Vec<_> = [&calls[..index], &calls[index + 1..]].concat();
        can_be_next
            && Register
                .step(&state, &call.op)
                .is_some_and(|state| has_valid_order(state, &rest))
    })
}

fn any_call() -> impl Strategy<Value = (Op, u64, u64)> {
    let op = prop_oneof![
        (0u8..3).prop_map(Op::Write),
        (0u8..3).prop_map(Op::Read),
        (0u8..3, 0u8..3, any::<bool>()).prop_map(|(from, to, succeeded)| Op::Swap(from, to, succeeded)),
    ];
    (op, 0u64..20, 0u64..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn the_search_agrees_with_trying_every_order(calls in proptest::collection::vec(any_call(), 0..7)) {
        // All times differ, as in a recorded history: starts are even and ends are odd.
        let calls: Vec<_> = calls.iter().enumerate().map(|(n, &(op, began, duration))| {
            let position = |time: u64, odd: u64| (time * 16 + n as u64) * 2 + odd;
            let ended = (duration != 7).then(|| position(began + duration, 1));
            Call { op, began: position(began, 0), ended }
        }).collect();
        let expected = has_valid_order(0, &calls);
        prop_assert_eq!(verdict(&calls) == Verdict::Linearizable, expected);
    }
}
