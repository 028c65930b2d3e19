//! Decides the next step in the replacement of the certificate authority.

use mosec_types::RotationStep;
use mosec_types::text::list_some;

/// How far the caller wants to go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// All running gateways and agents have certificates of the new authority.
    Renewed,
    /// The old authority is dropped. With `force`, this locks out identities that have not renewed.
    Finished { force: bool },
}

/// A running process, and what it has reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Process {
    /// Role and name.
    pub(super) name: String,
    pub(super) is_member: bool,
    pub(super) trusts_new: bool,
    pub(super) has_renewed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Next {
    Done,
    Wait(String),
    Enter(RotationStep),
    DropOld,
    Reject(String),
}

/// `not_renewed` are the users, gateways and agents with valid certificates of the old authority, running or not.
pub(super) fn next(step: RotationStep, goal: Goal, processes: &[Process], not_renewed: &[String]) -> Next {
    let wait_for = |what: &str, is_behind: fn(&Process) -> bool| {
        let behind = processes.iter().filter(|process| is_behind(process));
        let names: Vec<_> = behind.map(|process| process.name.clone()).collect();
        (!names.is_empty()).then(|| Next::Wait(format!("waiting for {} to {what}", list_some(&names))))
    };
    let wait_for_clients = || wait_for("renew", |process| !process.is_member && !process.has_renewed);
    match (step, goal) {
        (RotationStep::Trust, Goal::Renewed) => {
            wait_for("trust the new CA", |process| !process.trusts_new).unwrap_or(Next::Enter(RotationStep::Renew))
        }
        (RotationStep::Trust, Goal::Finished { .. }) => {
            Next::Reject("the new CA does not sign yet: run `mosectl ca rotate --dir DIR` again until it completes".into())
        }
        (RotationStep::Renew, Goal::Renewed) => wait_for_clients().unwrap_or(Next::Done),
        (RotationStep::Renew, Goal::Finished { force: true }) => Next::Enter(RotationStep::RenewMembers),
        (RotationStep::Renew, Goal::Finished { force: false }) => wait_for_clients().unwrap_or_else(|| match not_renewed {
            [] => Next::Enter(RotationStep::RenewMembers),
            names => Next::Reject(format!(
                "{} would be locked out: users run `mosectl login --renew`, and processes renew when they start. Revoke \
                 those that will not return, or add --force",
                list_some(names)
            )),
        }),
        (RotationStep::RenewMembers, Goal::Renewed) => Next::Done,
        // A member cannot be left behind, because the others need its vote.
        (RotationStep::RenewMembers, Goal::Finished { .. }) => {
            wait_for("renew", |process| process.is_member && !process.has_renewed).unwrap_or(Next::DropOld)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn process(number: usize, is_member: bool) -> Process {
        Process {
            name: format!("p{number}"),
            is_member,
            trusts_new: false,
            has_renewed: false,
        }
    }

    proptest! {
        /// Processes follow the steps in any order, while the operator repeats both commands.
        #[test]
        fn all_processes_accept_each_other_at_all_times(
            members in prop::collection::vec(any::<bool>(), 1..6),
            events in prop::collection::vec((0..8usize, any::<bool>()), 0..80),
        ) {
            let mut processes: Vec<_> = members.iter().enumerate().map(|(number, &is)| process(number, is)).collect();
            let (mut step, mut is_dropped) = (RotationStep::Trust, false);
            let fair = (0..5).flat_map(|_| (0..6).map(|number| (number, false)).chain([(7, false), (7, true)]));
            for (number, finishes) in events.into_iter().chain(fair) {
                if let Some(process) = processes.get_mut(number) {
                    let turn = if process.is_member { RotationStep::RenewMembers } else { RotationStep::Renew };
                    process.has_renewed |= process.trusts_new && step >= turn;
                    process.trusts_new = true;
                } else {
                    let goal = if finishes { Goal::Finished { force: false } } else { Goal::Renewed };
                    match next(step, goal, &processes, &[]) {
                        Next::Enter(later) => step = later,
                        Next::DropOld => is_dropped = true,
                        Next::Done | Next::Wait(_) | Next::Reject(_) => {}
                    }
                }
                let all = |test: fn(&Process) -> bool| processes.iter().all(test);
                prop_assert!(all(|process| !process.has_renewed) || all(|process| process.trusts_new));
                prop_assert!(!is_dropped || all(|process| process.has_renewed));
            }
            prop_assert!(is_dropped);
        }
    }

    #[test]
    fn only_force_locks_out_those_who_have_not_renewed() {
        let finish = |step, force, processes: &[Process]| {
            next(step, Goal::Finished { force }, processes, &["user/ann".into()])
        };
        let rejected = finish(RotationStep::Renew, false, &[]);
        assert!(matches!(rejected, Next::Reject(text) if text.starts_with("user/ann would be locked out")));
        let behind = [process(1, false), process(2, true)];
        assert_eq!(
            finish(RotationStep::Renew, true, &behind),
            Next::Enter(RotationStep::RenewMembers)
        );
        assert_eq!(
            finish(RotationStep::RenewMembers, true, &behind),
            Next::Wait("waiting for p2 to renew".into())
        );
    }
}
