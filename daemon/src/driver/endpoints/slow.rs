//! Keeps a slow listing of the kernel's tables from holding up gossip.
//!
//! The first reading of a full BGP table takes seconds, and members declare a host down that is silent for that long.
//! Later listings use the summary which that reading leaves.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// How long gossip waits for a listing.
const LISTING_TIMEOUT: Duration = Duration::from_millis(250);

/// The listing that was left to finish in the background, if any.
#[derive(Debug, Default)]
pub(super) struct SlowListing(Option<JoinHandle<()>>);

impl SlowListing {
    /// Returns the listing's result, or nothing if that takes too long. Then `retry` is notified when it has ended.
    pub(super) async fn run<T: Send + 'static>(
        &mut self,
        listing: impl Future<Output = T> + Send + 'static,
        retry: &Arc<Notify>,
    ) -> Option<T> {
        if self.0.take_if(|earlier| earlier.is_finished()).is_some() {
            // Its result is stale. The retry has no limit, or a machine that is always slow would never get one.
            return Some(listing.await);
        }
        if self.0.is_some() {
            return None;
        }

        let mut listing = Box::pin(listing);
        let result = tokio::time::timeout(LISTING_TIMEOUT, &mut listing).await.ok();
        if result.is_none() {
            let retry = Arc::clone(retry);
            self.0 = Some(tokio::spawn(async move {
                listing.await;
                retry.notify_one();
            }));
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_listing_ends_in_the_background_and_its_retry_is_awaited() {
        let (mut slow, retry) = (SlowListing::default(), Arc::new(Notify::new()));
        let taking = |seconds| async move {
            sleep(Duration::from_secs(seconds)).await;
            seconds
        };
        assert_eq!(slow.run(taking(0), &retry).await, Some(0));

        let began = Instant::now();
        assert_eq!(slow.run(taking(5), &retry).await, None);
        assert_eq!(slow.run(taking(0), &retry).await, None, "the table is read once");
        assert_eq!(began.elapsed(), LISTING_TIMEOUT);

        retry.notified().await;
        assert_eq!(began.elapsed(), Duration::from_secs(5));
        assert_eq!(slow.run(taking(1), &retry).await, Some(1));
        assert_eq!(slow.run(taking(1), &retry).await, None);
    }
}
