//! Limits the work that each user has in progress.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore for each user who holds a permit or waits for one.
#[derive(Debug)]
pub struct UserSemaphore {
    permits: usize,
    by_user: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl UserSemaphore {
    /// Creates a semaphore that has `permits` for each user.
    pub const fn new(permits: usize) -> Self {
        Self { permits, by_user: Mutex::new(BTreeMap::new()) }
    }

    /// Waits for one of the user's permits. The result is never `None`, because nothing closes them.
    pub async fn acquire(&self, user: &str) -> Option<OwnedSemaphorePermit> {
        self.of(user).acquire_owned().await.ok()
    }

    fn of(&self, user: &str) -> Arc<Semaphore> {
        let mut by_user = self.by_user.lock().unwrap_or_else(PoisonError::into_inner);
        by_user.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            by_user.retain(|_, semaphore| semaphore.strong_count() > 0);
            let semaphore = Arc::new(Semaphore::new(self.permits));
            by_user.insert(user.to_owned(), Arc::downgrade(&semaphore));
            semaphore
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_without_a_free_permit_leaves_those_of_others() {
        let semaphore = UserSemaphore::new(1);
        let acquire = |user| semaphore.of(user).try_acquire_owned().ok();
        let permit = acquire("eve");
        assert!(permit.is_some() && acquire("eve").is_none() && acquire("ada").is_some());
        drop(permit);
        assert!(acquire("eve").is_some());
    }
}
