//! The window of each stage on this node, and the shares that upstreams get.

use std::collections::BTreeMap;
use std::sync::Arc;

use mosec_dispatch::{Window, credit, parts};
use mosec_types::{PipelineSpec, RouteIndex, StageIndex, StageKey};
use tokio::sync::watch;

/// Kinds of processes that send batches to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Upstream {
    /// Sends to first stages.
    Gateway,
    /// Sends to later stages and to callees.
    Agent,
    /// The dispatchers of this process. They may send to any stage.
    Local,
}

impl Upstream {
    /// Returns the kind of process that sends requests of this route to this stage. `None` if the route does not include the
    /// stage.
    pub(crate) fn of(spec: &PipelineSpec, route: RouteIndex, stage: StageIndex) -> Option<Self> {
        let Some(route) = spec.route(route) else {
            return (spec.callee_of(route) == Some(stage)).then_some(Self::Agent);
        };
        match route.stages.iter().position(|&other| other == stage)? {
            0 => Some(Self::Gateway),
            _ => Some(Self::Agent),
        }
    }

    /// Returns whether this kind of process sends requests to this stage.
    pub(crate) fn sends_to(self, spec: &PipelineSpec, stage: StageIndex) -> bool {
        let mut routes = (0..)
            .take(spec.routes.len())
            .map(RouteIndex)
            .chain([spec.call_route(stage)]);
        routes.any(|route| Self::of(spec, route, stage) == Some(self))
    }
}

/// The windows of this node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Windows(Arc<watch::Sender<State>>);

#[derive(Default)]
struct State {
    stages: BTreeMap<StageKey, StageWindow>,
    /// Number of connected upstreams, by [`Upstream`].
    upstreams: [usize; 3],
    /// Number of [`ExtraCredit`]s by stage and link.
    extra_credits: BTreeMap<(StageKey, Option<usize>), u32>,
}

/// The window of a stage, and its possible senders. These can be both gateways and agents, because the stage's position
/// can differ between routes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct StageWindow {
    window: Window,
    /// Whether the stage is the first one of a route.
    is_for_gateways: bool,
    /// Whether the stage is a later one of a route, or a callee.
    is_for_agents: bool,
    /// Whether each credit is for a connection instead of a batch.
    has_connections: bool,
    has_jobs: bool,
    /// Whether the stage has workers with `affinity`.
    has_homes: bool,
    /// Whether a route has this stage and another. Narrow windows would stall the stages that wait for each other.
    is_in_chain: bool,
    is_backed_up: bool,
    /// Number of calls of [`Windows::invite`].
    invitations: u64,
    /// As in [`Sharing::is_mixed`](mosec_dispatch::sharing::Sharing::is_mixed).
    is_mixed: bool,
}

impl StageWindow {
    /// Replicas without prefetching have long batches.
    fn may_narrow(&self) -> bool {
        !self.is_in_chain && self.window.limit == self.window.replicas
    }
}

/// The windows that one upstream gets. Dropping this removes the upstream from those that share the windows.
pub(crate) struct UpstreamWindows {
    windows: Windows,
    upstream: Upstream,
    /// As in [`BatchOwner::link`](mosec_dispatch::BatchOwner::link).
    link: Option<usize>,
    changes: watch::Receiver<State>,
    reported: BTreeMap<StageKey, Window>,
    /// The last known [`StageWindow::invitations`].
    invitations: BTreeMap<StageKey, u64>,
    gets_offers: bool,
}

/// Widens the window of one upstream by an idle replica, until it is dropped (ADR 67).
pub(crate) struct ExtraCredit {
    windows: Windows,
    key: (StageKey, Option<usize>),
}

impl Windows {
    pub(crate) fn set(&self, key: StageKey, spec: &PipelineSpec, window: Window, is_mixed: bool) {
        let mut stage = StageWindow {
            is_in_chain: spec
                .routes
                .iter()
                .any(|route| route.stages.len() > 1 && route.stages.contains(&key.stage)),
            is_backed_up: false,
            invitations: 0,
            window,
            is_mixed,
            is_for_gateways: Upstream::Gateway.sends_to(spec, key.stage),
            is_for_agents: Upstream::Agent.sends_to(spec, key.stage),
            has_connections: spec
                .stage(key.stage)
                .is_some_and(|stage| stage.max_concurrency.is_some()),
            has_homes: spec
                .stage(key.stage)
                .is_some_and(|stage| stage.affinity.is_some()),
            has_jobs: spec.has_jobs() && spec.job_stages().contains(&key.stage),
        };
        self.0.send_if_modified(|state| {
            if let Some(old) = state.stages.get(&key) {
                (stage.is_backed_up, stage.invitations) = (old.is_backed_up, old.invitations);
            }
            state.stages.insert(key, stage) != Some(stage)
        });
    }

    /// Sets the result of [`credit::is_backed_up`].
    pub(crate) fn set_backed_up(&self, key: StageKey, is_backed_up: bool) {
        self.0.send_if_modified(|state| {
            state.stages.get_mut(&key).is_some_and(|stage| {
                stage.is_backed_up = is_backed_up;
                stage.may_narrow()
            })
        });
    }

    /// Sends a [`credit::INVITATION`] to the upstreams that may prefer another node.
    pub(crate) fn invite(&self, key: StageKey) {
        self.0.send_if_modified(|state| {
            // With affinity, the key decides.
            let stage = state.stages.get_mut(&key).filter(|stage| !stage.has_homes);
            stage.map(|stage| stage.invitations += 1).is_some()
        });
    }

    pub(crate) fn remove(&self, key: StageKey) {
        self.0
            .send_if_modified(|state| state.stages.remove(&key).is_some());
    }

    pub(crate) fn add_credit(&self, stage: StageKey, link: Option<usize>) -> ExtraCredit {
        let key = (stage, link);
        self.0
            .send_modify(|state| *state.extra_credits.entry(key).or_default() += 1);
        ExtraCredit {
            windows: self.clone(),
            key,
        }
    }

    pub(crate) fn has_extra_credit(&self, stage: StageKey, link: Option<usize>) -> bool {
        self.0.borrow().extra_credits.contains_key(&(stage, link))
    }

    /// Adds an upstream.
    pub(crate) fn subscribe(&self, upstream: Upstream) -> UpstreamWindows {
        self.0
            .send_modify(|state| state.upstreams[upstream as usize] += 1);
        let mut changes = self.0.subscribe();
        changes.mark_changed();
        UpstreamWindows {
            windows: self.clone(),
            upstream,
            link: None,
            changes,
            reported: BTreeMap::new(),
            invitations: BTreeMap::new(),
            gets_offers: true,
        }
    }

    /// Returns the number of processes that may send batches to a stage.
    pub(crate) fn upstream_count(&self, key: StageKey) -> usize {
        let state = self.0.borrow();
        let stage = state.stages.get(&key);
        stage.map_or(0, |stage| state.upstream_count(*stage))
    }
}

impl State {
    /// Returns whether a stage has a number of upstreams for which parts are useful.
    fn offers_parts(&self, key: StageKey, stage: StageWindow) -> bool {
        // This process sends to the stage only if it runs another stage of the revision.
        let at = |stage| StageKey {
            stage: StageIndex(stage),
            ..key
        };
        let is_only_stage = self.stages.range(at(0)..=at(u16::MAX)).count() == 1;
        parts::is_offered_to(self.upstream_count(stage) - usize::from(stage.is_for_agents && is_only_stage))
    }

    /// Returns the share of a window that one upstream of this kind gets.
    fn share(&self, stage: StageWindow, upstream: Upstream) -> Window {
        let is_allowed = match upstream {
            Upstream::Gateway => stage.is_for_gateways,
            Upstream::Agent => stage.is_for_agents,
            Upstream::Local => true,
        };
        if !is_allowed {
            return Window::default();
        }
        let upstreams = self.upstream_count(stage);
        if stage.has_homes {
            credit::share_with_affinity(stage.window, upstreams)
        } else if stage.has_connections {
            credit::share_of_connections(stage.window, upstreams)
        } else if stage.has_jobs {
            // An agent would use further credits to pile up jobs at its own node.
            let is_first = stage.is_for_gateways && upstream != Upstream::Agent;
            credit::share_with_jobs(stage.window, upstreams, stage.is_mixed && is_first)
        } else if stage.is_backed_up && stage.may_narrow() {
            credit::share_if_backed_up(stage.window, upstreams)
        } else {
            credit::share(stage.window, upstreams)
        }
    }

    /// Returns the number of processes that may send batches to a stage.
    fn upstream_count(&self, stage: StageWindow) -> usize {
        let [gateways, agents, _] = self.upstreams;
        // The dispatchers of this process count as one agent. In an embedded server, only they send to first stages.
        // The result can then be zero, which `credit::share` treats as one.
        usize::from(stage.is_for_gateways) * gateways + usize::from(stage.is_for_agents) * (1 + agents)
    }
}

impl UpstreamWindows {
    /// Sets the link whose extra credits the windows include.
    pub(crate) fn of_link(mut self, link: usize) -> Self {
        self.link = Some(link);
        self
    }

    /// Leaves out the offers, because the upstream cannot decode them.
    pub(crate) fn hide_offers(&mut self) {
        self.gets_offers = false;
    }

    /// Waits for a change, and returns the windows that differ from the last ones. Those of removed stages are `None`. The
    /// first call returns all windows. A window is also repeated after an [invitation](Windows::invite).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Vec<(StageKey, Option<Window>)> {
        // This never fails, because `windows` contains the sender.
        let _ = self.changes.changed().await;
        let state = self.changes.borrow_and_update();
        let shares = state.stages.iter();
        let shares = shares.map(|(&key, &stage)| {
            let share = state.share(stage, self.upstream);
            let offer = share
                .offer
                .filter(|_| self.gets_offers && state.offers_parts(key, stage));
            (key, Window { offer, ..share })
        });
        let mut shares: BTreeMap<_, _> = shares.collect();
        for ((key, _), count) in state.extra_credits.iter().filter(|(key, _)| key.1 == self.link) {
            // A closed window stays closed.
            if let Some(share) = shares
                .get_mut(key)
                .filter(|share| share.replicas > 0 && share.limit > 0)
            {
                // With affinity, another number of replicas would move keys.
                if state.stages.get(key).is_some_and(|stage| !stage.has_homes) {
                    share.replicas += count;
                }
                share.limit += count;
            }
        }
        let mut invitations = Vec::new();
        self.invitations.retain(|key, _| state.stages.contains_key(key));
        for (&key, stage) in state.stages.iter().filter(|(_, stage)| stage.invitations > 0) {
            let is_new = self.invitations.insert(key, stage.invitations) != Some(stage.invitations);
            let prefers_one_node = match self.upstream {
                Upstream::Gateway => shares[&key].offer.is_some(),
                Upstream::Agent => stage.is_for_agents,
                Upstream::Local => false,
            };
            if is_new && prefers_one_node {
                self.reported.insert(key, credit::INVITATION);
                invitations.push((key, Some(credit::INVITATION)));
            }
        }
        drop(state);
        let old = std::mem::replace(&mut self.reported, shares);
        let removed = old.keys().filter(|key| !self.reported.contains_key(key));
        let changed = self.reported.iter();
        let changed = changed.filter(|(key, window)| old.get(key) != Some(window));
        removed
            .map(|key| (*key, None))
            .chain(invitations)
            .chain(changed.map(|(key, window)| (*key, Some(*window))))
            .collect()
    }
}

impl Drop for ExtraCredit {
    fn drop(&mut self) {
        self.windows.0.send_modify(|state| {
            if let Some(count @ 2..) = state.extra_credits.remove(&self.key) {
                state.extra_credits.insert(self.key, count - 1);
            }
        });
    }
}

impl Drop for UpstreamWindows {
    fn drop(&mut self) {
        let upstream = self.upstream as usize;
        self.windows.0.send_modify(|state| state.upstreams[upstream] -= 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::tests::{key, spec_with_routes, topology};

    /// Sets the window of a stage. `positions`: its position in each route.
    fn set(windows: &Windows, stage: u16, positions: &[usize], limit: u32) {
        let route = |&position: &usize| [vec![9; position], vec![stage]].concat();
        let spec = spec_with_routes(&positions.iter().map(route).collect::<Vec<_>>());
        windows.set(key(1, stage), &spec, window(limit), false);
    }

    /// Returns a window with two credits for each replica.
    fn window(limit: u32) -> Window {
        Window {
            replicas: limit / 2,
            limit,
            offer: None,
        }
    }

    fn changes(upstream: &mut UpstreamWindows) -> Vec<(u16, Option<Window>)> {
        let changes = upstream.next().now_or_never().unwrap_or_default();
        changes
            .into_iter()
            .map(|(key, window)| (key.stage.0, window))
            .collect()
    }

    #[test]
    fn gateways_lose_their_additional_credit_while_long_batches_wait_at_the_node() {
        let (windows, spec) = (Windows::default(), spec_with_routes(&[vec![0]]));
        let window = |limit| Window {
            replicas: limit,
            limit,
            offer: None,
        };
        let [mut gateway, _other] = [Upstream::Gateway; 2].map(|upstream| windows.subscribe(upstream));
        let (mut is_backed_up, mut limit) = (false, None);
        for (batches, is_idle, expected) in [
            (2, false, 2),
            (3, false, 1),
            (1, true, 1),
            (0, false, 1),
            (0, true, 2),
        ] {
            is_backed_up = credit::is_backed_up(is_backed_up, batches, 1, || is_idle);
            windows.set_backed_up(key(1, 0), is_backed_up);
            windows.set(key(1, 0), &spec, window(1), false);
            limit = changes(&mut gateway).pop().or(limit);
            assert_eq!(limit, Some((0, Some(window(expected)))), "{batches} {is_idle}");
        }
    }

    #[test]
    fn a_stage_without_an_offer_invites_only_other_agents() {
        let windows = Windows::default();
        set(&windows, 0, &[0, 1], 12);
        let mut upstreams =
            [Upstream::Agent, Upstream::Gateway, Upstream::Local].map(|it| windows.subscribe(it));
        let [first, ..] = upstreams.each_mut().map(changes);
        windows.invite(key(1, 0));
        set(&windows, 0, &[0, 1], 12);
        let expected = [vec![(0, Some(credit::INVITATION)), first[0]], vec![], vec![]];
        assert_eq!(upstreams.each_mut().map(changes), expected);
        set(&windows, 0, &[0, 1], 24);
        assert_eq!(changes(&mut upstreams[0]), [(0, Some(window(8)))]);
    }

    #[test]
    fn one_of_several_gateways_may_use_all_connections() {
        let mut spec = Arc::unwrap_or_clone(topology(1, 1).deployments.remove(0).spec);
        spec.stages[0].max_concurrency = Some(8);
        let windows = Windows::default();
        let window = |replicas| Window {
            replicas,
            limit: 8,
            offer: None,
        };
        windows.set(key(1, 0), &spec, window(8), false);
        let [mut gateway, _other] = [Upstream::Gateway; 2].map(|upstream| windows.subscribe(upstream));
        assert_eq!(changes(&mut gateway), [(0, Some(window(4)))]);
    }

    #[test]
    fn gateways_and_agents_share_a_stage_that_is_first_and_later() {
        let windows = Windows::default();
        set(&windows, 0, &[0, 1], 6);
        let upstreams = [Upstream::Gateway, Upstream::Agent, Upstream::Local];
        for upstream in &mut upstreams.map(|upstream| windows.subscribe(upstream)) {
            assert_eq!(
                changes(upstream),
                [(0, Some(window(2)))],
                "{:?}",
                upstream.upstream
            );
        }
    }

    #[test]
    fn gateways_share_first_stages_and_agents_the_later_ones() {
        let windows = Windows::default();
        set(&windows, 0, &[0], 4);
        set(&windows, 1, &[1], 4);
        let mut gateway = windows.subscribe(Upstream::Gateway);
        let _other = windows.subscribe(Upstream::Gateway);
        let mut agent = windows.subscribe(Upstream::Agent);
        let mut local = windows.subscribe(Upstream::Local);
        let none = Some(Window::default());
        let half = Some(window(2));
        assert_eq!(changes(&mut gateway), [(0, half), (1, none)]);
        assert_eq!(changes(&mut agent), [(0, none), (1, half)]);
        assert_eq!(changes(&mut local), [(0, half), (1, half)]);
    }

    #[test]
    fn disconnected_upstreams_have_no_share() {
        let windows = Windows::default();
        set(&windows, 0, &[0], 4);
        let first = windows.subscribe(Upstream::Gateway);
        let mut second = windows.subscribe(Upstream::Gateway);
        assert_eq!(changes(&mut second), [(0, Some(window(2)))]);
        drop(first);
        assert_eq!(changes(&mut second), [(0, Some(window(4)))]);
    }

    #[test]
    fn only_changes_are_reported() {
        let windows = Windows::default();
        let mut upstream = windows.subscribe(Upstream::Gateway);
        assert_eq!(changes(&mut upstream), []);
        set(&windows, 0, &[0], 2);
        set(&windows, 1, &[0], 2);
        assert_eq!(
            changes(&mut upstream),
            [(0, Some(window(2))), (1, Some(window(2)))]
        );
        windows.remove(key(1, 0));
        set(&windows, 1, &[0], 4);
        set(&windows, 2, &[0], 2);
        assert_eq!(
            changes(&mut upstream),
            [(0, None), (1, Some(window(4))), (2, Some(window(2)))]
        );
        set(&windows, 2, &[0], 2);
        assert_eq!(changes(&mut upstream), []);
    }
}
