//! Remembers which limited deployers have sent which bundles to this member, and have thus shown that they have the code.

use std::collections::VecDeque;

use mosec_types::BundleId;
use parking_lot::Mutex;

/// An upload only has to be known until its deployment, which follows at once.
const MAX_UPLOADS: usize = 1024;

/// The newest uploads, each with the role and name of its user.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<VecDeque<(String, BundleId)>>);

impl Uploads {
    pub(crate) fn record(&self, user: String, id: BundleId) {
        let mut uploads = self.0.lock();
        if uploads.len() == MAX_UPLOADS {
            uploads.pop_front();
        }
        uploads.push_back((user, id));
    }

    pub(crate) fn contains(&self, user: &str, id: BundleId) -> bool {
        let uploads = self.0.lock();
        uploads.iter().any(|(by, uploaded)| by == user && *uploaded == id)
    }
}
