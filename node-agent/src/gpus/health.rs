//! Decides when a GPU counts as lost, and when it is offered again. Pure.

use std::time::{Duration, Instant};

use super::Device;
use super::driver::{self, Fault, ListedGpu};

/// Time for which an unclear error must last, because a loss kills the replicas of the GPU.
const DOUBT_TIME: Duration = Duration::from_secs(5);
/// Time for which a lost GPU must work again, so that an unstable one does not attract and kill replicas all the time.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// The history of one GPU.
#[derive(Debug, Clone, Default)]
pub(super) struct GpuHistory {
    /// Time since which the driver contradicts [`Device::is_usable`].
    differs_since: Option<Instant>,
}

impl GpuHistory {
    /// Updates a device from the driver's list. Leaves it unchanged if it is declared or belongs to others.
    pub(super) fn update(&mut self, device: &mut Device, scan: &Result<Vec<ListedGpu>, Fault>, now: Instant) {
        let Some(last_index) = device.index.filter(|_| device.is_own() && !device.id.is_empty()) else {
            return;
        };
        device.ordinal = None;
        let observed = scan.as_ref().map_err(Fault::clone).and_then(|found| {
            let has_uuid = |(_, one): &(usize, &ListedGpu)| one.uuid.as_ref() == Some(&device.id);
            if let Some((index, one)) = found.iter().enumerate().find(has_uuid) {
                (device.index, device.ordinal) = (Some(index), driver::ordinal(found, index));
                return one.gpu.clone();
            }
            match found.get(last_index) {
                Some(ListedGpu {
                    uuid: None,
                    gpu: Err(fault),
                    ..
                }) => Err(fault.clone()),
                _ => Err(Fault::Lost("the driver no longer lists it")),
            }
        });
        // A GPU that the node has offered remains its own, so that the loss is reported.
        let observed = observed.map_err(|fault| match fault {
            Fault::Forbidden => Fault::Unreadable("no permission".into()),
            other => other,
        });
        if observed.is_ok() == device.is_usable() {
            self.differs_since = None;
            return;
        }
        let delay = match observed {
            Ok(_) => RECOVERY_TIME,
            Err(Fault::Unreadable(_)) => DOUBT_TIME,
            Err(_) => Duration::ZERO,
        };
        if now.saturating_duration_since(*self.differs_since.get_or_insert(now)) >= delay {
            device.gpu = observed;
            self.differs_since = None;
        }
    }
}
