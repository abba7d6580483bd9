//! An operator disables the keyspace of the clients, and enables it again. Only PD knows the state:
//! stores keep serving the keys.

use std::ops::RangeInclusive;
use std::time::Duration;

use tikv_proto::keyspacepb::KeyspaceState;

use crate::sim::fault_plan::list::Fault;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::{Event, SimState};
use crate::sim::trace::coverage::CoveragePoint;

/// Often longer than a client needs to notice it.
const DISABLED: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(120);

/// The time in which calls succeed after their keyspace was enabled.
pub(crate) const ENABLING_NOTICED: Duration = Duration::from_secs(10);

impl SimState {
    pub(super) fn inject_disabled_keyspace(&mut self) {
        let time = self.fault_events.rng(Fault::KeyspaceDisabled);
        let time = time.duration(DISABLED);
        if self.set_keyspace_enabled(false) {
            self.schedule(time, Event::FaultEffect(FaultEffect::EnableKeyspace));
        }
    }

    /// Changes the state of the keyspace that may be disabled. Returns whether it had the other
    /// one.
    pub(crate) fn set_keyspace_enabled(&mut self, is_enabled: bool) -> bool {
        let Some(id) = self.faults.keyspace_to_disable else {
            return false;
        };
        let state = match is_enabled {
            true => KeyspaceState::Enabled,
            false => KeyspaceState::Disabled,
        };
        let (now_ms, pd) = (self.now_ms(), self.cluster.pd_mut());
        let is_changed = pd.keyspace(id).is_some_and(|it| it.state() != state)
            && pd.set_keyspace_state(now_ms, id, state).is_ok();
        if is_changed {
            self.faults.keyspace_changed = Some(self.now);
            self.recorder.hit(CoveragePoint::KeyspaceDisabled);
            self.log(|| format!("keyspace {id} is {state:?}"));
        }
        is_changed
    }
}
