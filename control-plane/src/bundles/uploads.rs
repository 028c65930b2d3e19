//! Remembers which limited deployers have sent which bundles, and have thus shown that they have the content.

use std::collections::BTreeSet;

use mosec_types::BundleId;
use parking_lot::Mutex;

/// An upload only has to be known until its deployment. This is enough for several of the largest ones at a time.
const MIN_REMEMBERED: usize = 5 * mosec_bundle::weights::MAX_FILES;

/// The keys of the newest uploads, and of those before them. A full first set replaces the second one.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<[BTreeSet<BundleId>; 2]>);

impl Uploads {
    /// `user`: a role and a name.
    pub(crate) fn record(&self, user: &str, id: BundleId) {
        let [newest, earlier] = &mut *self.0.lock();
        if newest.len() == MIN_REMEMBERED {
            *earlier = std::mem::take(newest);
        }
        newest.insert(key(user, id));
    }

    pub(crate) fn contains(&self, user: &str, id: BundleId) -> bool {
        let key = key(user, id);
        self.0.lock().iter().any(|keys| keys.contains(&key))
    }
}

/// Returns a hash, which needs less memory than the name of the user.
fn key(user: &str, id: BundleId) -> BundleId {
    mosec_bundle::id_of(format!("{id}{user}").as_bytes())
}
