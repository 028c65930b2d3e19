//! The window of each stage on this node, and the upstreams that get it.

use std::collections::BTreeMap;
use std::sync::Arc;

use mosec_dispatch::{Room, Window, credit, parts};
use mosec_types::{PipelineSpec, RouteIndex, StageIndex, StageKey};
use tokio::sync::watch;

use super::rooms::Rooms;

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
pub(crate) struct Windows(Arc<watch::Sender<WindowsState>>);

#[derive(Default)]
struct WindowsState {
    stages: BTreeMap<StageKey, StageWindow>,
    /// Number of connected upstreams, by [`Upstream`].
    upstreams: [usize; 3],
    /// The number of those among them that cannot share places, because they run a release up to 0.4.0.
    older_upstreams: [usize; 3],
    /// The unsent reports for all others, by link.
    rooms: BTreeMap<Option<usize>, Arc<Rooms>>,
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
    /// Whether the stage has workers with `affinity`.
    has_homes: bool,
    /// Number of calls of [`Windows::invite`].
    invitations: u64,
    /// As in [`Sharing::is_mixed`](mosec_dispatch::sharing::Sharing::is_mixed).
    is_mixed: bool,
}

/// The windows that one upstream gets. Dropping this removes the upstream from those that use the node.
pub(crate) struct UpstreamWindows {
    windows: Windows,
    upstream: Upstream,
    /// As in [`BatchOwner::link`](mosec_dispatch::BatchOwner::link).
    link: Option<usize>,
    changes: watch::Receiver<WindowsState>,
    reported: BTreeMap<StageKey, Window>,
    /// The last known [`StageWindow::invitations`].
    invitations: BTreeMap<StageKey, u64>,
    gets_offers: bool,
    /// `None` if the upstream cannot share places.
    rooms: Option<Arc<Rooms>>,
}

/// Widens the window of one upstream by an idle replica, until it is dropped (ADR 67).
pub(crate) struct ExtraCredit {
    windows: Windows,
    key: (StageKey, Option<usize>),
}

impl Windows {
    /// Sets the window of a stage. If it [is shared](Window::is_shared), upstreams get it as such while [`Self::is_shared`].
    pub(crate) fn set(&self, key: StageKey, spec: &PipelineSpec, window: Window, is_mixed: bool) {
        let mut stage = StageWindow {
            invitations: 0,
            window,
            is_mixed,
            is_for_gateways: Upstream::Gateway.sends_to(spec, key.stage),
            is_for_agents: Upstream::Agent.sends_to(spec, key.stage),
            has_homes: spec
                .stage(key.stage)
                .is_some_and(|stage| stage.affinity.is_some()),
        };
        self.0.send_if_modified(|state| {
            if let Some(old) = state.stages.get(&key) {
                stage.invitations = old.invitations;
            }
            state.stages.insert(key, stage) != Some(stage)
        });
    }

    /// Returns whether upstreams need free places for their batches.
    pub(crate) fn is_shared(&self, key: StageKey) -> bool {
        let state = self.0.borrow();
        state
            .stages
            .get(&key)
            .is_some_and(|stage| state.is_shared(*stage))
    }

    /// Reports free places to an upstream, unless its link has ended.
    pub(crate) fn send_room(&self, link: Option<usize>, key: StageKey, room: Room) {
        if let Some(rooms) = self.0.borrow().rooms.get(&link) {
            rooms.put(key, room);
        }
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

    /// Adds an upstream. `link`: as in [`BatchOwner::link`](mosec_dispatch::BatchOwner::link). `rooms`: gets the reports of
    /// free places, if the upstream can decode them.
    pub(crate) fn subscribe(
        &self,
        upstream: Upstream,
        link: Option<usize>,
        rooms: Option<Arc<Rooms>>,
    ) -> UpstreamWindows {
        self.0.send_modify(|state| {
            state.upstreams[upstream as usize] += 1;
            state.older_upstreams[upstream as usize] += usize::from(rooms.is_none());
            state.rooms.extend(rooms.clone().map(|rooms| (link, rooms)));
        });
        let mut changes = self.0.subscribe();
        changes.mark_changed();
        UpstreamWindows {
            windows: self.clone(),
            upstream,
            link,
            changes,
            reported: BTreeMap::new(),
            invitations: BTreeMap::new(),
            gets_offers: true,
            rooms,
        }
    }

    /// Returns the number of processes that may send batches to a stage.
    pub(crate) fn upstream_count(&self, key: StageKey) -> usize {
        let state = self.0.borrow();
        let stage = state.stages.get(&key);
        stage.map_or(0, |stage| state.upstream_count(*stage))
    }
}

impl WindowsState {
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

    /// Returns the window that one upstream of this kind gets. Each may use the whole node.
    fn window_for(&self, stage: StageWindow, upstream: Upstream) -> Window {
        let is_allowed = match upstream {
            Upstream::Gateway => stage.is_for_gateways,
            Upstream::Agent => stage.is_for_agents,
            Upstream::Local => true,
        };
        if !is_allowed {
            return Window::default();
        }
        let window = Window {
            is_shared: self.is_shared(stage),
            ..stage.window
        };
        // An agent would use further credits to pile up jobs at its own node.
        let is_first_stage = stage.is_for_gateways && upstream != Upstream::Agent;
        if stage.is_mixed && is_first_stage && !stage.has_homes && !window.is_shared {
            credit::for_overtaking_jobs(window)
        } else {
            window
        }
    }

    /// A single upstream knows the free places from its credits. An older one would take those that others wait for.
    fn is_shared(&self, stage: StageWindow) -> bool {
        let [gateways, agents, _] = self.older_upstreams;
        let has_older = (stage.is_for_gateways && gateways > 0) || (stage.is_for_agents && agents > 0);
        stage.window.is_shared && self.upstream_count(stage) > 1 && !has_older
    }

    /// Returns the number of processes that may send batches to a stage.
    fn upstream_count(&self, stage: StageWindow) -> usize {
        let [gateways, agents, _] = self.upstreams;
        // The dispatchers of this process count as one agent. In an embedded server, only they send to first stages,
        // and the result is zero.
        usize::from(stage.is_for_gateways) * gateways + usize::from(stage.is_for_agents) * (1 + agents)
    }
}

impl UpstreamWindows {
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
        let windows = state.stages.iter();
        let windows = windows.map(|(&key, &stage)| {
            let window = state.window_for(stage, self.upstream);
            let gets_offer = self.gets_offers && state.offers_parts(key, stage);
            let offer = if gets_offer { window.offer } else { None };
            (key, Window { offer, ..window })
        });
        let mut windows: BTreeMap<_, _> = windows.collect();
        for ((key, _), count) in state.extra_credits.iter().filter(|(key, _)| key.1 == self.link) {
            // A closed window stays closed.
            if let Some(window) = windows
                .get_mut(key)
                .filter(|window| window.replicas > 0 && window.limit > 0)
            {
                // With affinity, another number of replicas would move keys.
                if state.stages.get(key).is_some_and(|stage| !stage.has_homes) {
                    window.replicas += count;
                }
                window.limit += count;
            }
        }
        let mut invitations = Vec::new();
        self.invitations.retain(|key, _| state.stages.contains_key(key));
        for (&key, stage) in state.stages.iter().filter(|(_, stage)| stage.invitations > 0) {
            let is_new = self.invitations.insert(key, stage.invitations) != Some(stage.invitations);
            let prefers_one_node = match self.upstream {
                Upstream::Gateway => windows[&key].offer.is_some(),
                Upstream::Agent => stage.is_for_agents,
                Upstream::Local => false,
            };
            if is_new && prefers_one_node {
                self.reported.insert(key, credit::INVITATION);
                invitations.push((key, Some(credit::INVITATION)));
            }
        }
        drop(state);
        let old = std::mem::replace(&mut self.reported, windows);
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
        self.windows.0.send_modify(|state| {
            state.upstreams[upstream] -= 1;
            match self.rooms {
                Some(_) => drop(state.rooms.remove(&self.link)),
                None => state.older_upstreams[upstream] -= 1,
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::tests::{key, spec_with_routes};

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
            is_shared: false,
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
    fn a_stage_without_an_offer_invites_only_other_agents() {
        let windows = Windows::default();
        set(&windows, 0, &[0, 1], 12);
        let mut upstreams =
            [Upstream::Agent, Upstream::Gateway, Upstream::Local].map(|it| windows.subscribe(it, None, None));
        let [first, ..] = upstreams.each_mut().map(changes);
        windows.invite(key(1, 0));
        set(&windows, 0, &[0, 1], 12);
        let expected = [vec![(0, Some(credit::INVITATION)), first[0]], vec![], vec![]];
        assert_eq!(upstreams.each_mut().map(changes), expected);
        set(&windows, 0, &[0, 1], 24);
        assert_eq!(changes(&mut upstreams[0]), [(0, Some(window(24)))]);
    }

    #[test]
    fn each_upstream_gets_the_whole_window_of_the_stages_that_it_may_send_to() {
        let windows = Windows::default();
        set(&windows, 0, &[0], 4);
        set(&windows, 1, &[1], 4);
        set(&windows, 2, &[0, 1], 4);
        let kinds = [
            Upstream::Gateway,
            Upstream::Gateway,
            Upstream::Agent,
            Upstream::Local,
        ];
        let [mut gateway, _other, mut agent, mut local] = kinds.map(|it| windows.subscribe(it, None, None));
        let (none, whole) = (Some(Window::default()), Some(window(4)));
        assert_eq!(changes(&mut gateway), [(0, whole), (1, none), (2, whole)]);
        assert_eq!(changes(&mut agent), [(0, none), (1, whole), (2, whole)]);
        assert_eq!(changes(&mut local), [(0, whole), (1, whole), (2, whole)]);
    }

    #[test]
    fn a_window_is_shared_while_it_has_several_upstreams_and_no_older_one() {
        let windows = Windows::default();
        let shared = Window {
            is_shared: true,
            ..window(4)
        };
        windows.set(key(1, 0), &spec_with_routes(&[vec![0]]), shared, false);
        let mut first = windows.subscribe(Upstream::Gateway, Some(1), Some(Arc::default()));
        let _of_other_stages = windows.subscribe(Upstream::Agent, Some(2), None);
        assert_eq!(changes(&mut first), [(0, Some(window(4)))]);
        let _second = windows.subscribe(Upstream::Gateway, Some(3), Some(Arc::default()));
        assert_eq!(changes(&mut first), [(0, Some(shared))]);
        let older = windows.subscribe(Upstream::Gateway, Some(4), None);
        assert_eq!(changes(&mut first), [(0, Some(window(4)))]);
        drop(older);
        assert_eq!(changes(&mut first), [(0, Some(shared))]);
    }

    #[test]
    fn only_changes_are_reported() {
        let windows = Windows::default();
        let mut upstream = windows.subscribe(Upstream::Gateway, None, None);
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
