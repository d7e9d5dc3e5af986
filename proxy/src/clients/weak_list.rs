//! A list of live objects that they need not leave: the dead are swept out when it would otherwise grow.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

#[derive(Debug)]
pub(super) struct WeakList<T>(Mutex<Vec<Weak<T>>>);

impl<T> Default for WeakList<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> WeakList<T> {
    pub(super) fn insert(&self, member: &Arc<T>) {
        let mut members = self.0.lock();
        if members.len() == members.capacity() {
            members.retain(|member| member.strong_count() > 0);

            // Room for as many again keeps sweeps rare.
            let live = members.len();
            members.reserve(live);
        }
        members.push(Arc::downgrade(member));
    }

    pub(super) fn members(&self) -> Vec<Arc<T>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Frees the memory that a burst has left behind.
    pub(super) fn shrink(&self) {
        let mut members = self.0.lock();
        members.retain(|member| member.strong_count() > 0);
        members.shrink_to_fit();
    }
}
