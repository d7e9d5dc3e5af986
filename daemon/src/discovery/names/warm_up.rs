//! Delays negative answers just after a start. Until this host has heard from the others it knows only its own names,
//! so a name that it would deny may exist. Resolvers trust a negative answer at once and most treat a failure as one,
//! but all wait a few seconds for a response. So such a query stays pending until its name is known or negative answers
//! become reliable.

use std::time::Duration;

use tokio::sync::watch;

use overlay_forwarder::shared::ForwarderState;

/// The longest warm-up after a start.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most pending queries. Further ones are dropped, and their clients retry.
const MAX_PENDING_QUERIES: usize = 1000;

/// Whether negative answers are reliable: the service table is complete, or the warm-up has timed out.
pub(crate) fn is_warmed_up(shared: &ForwarderState) -> bool {
    shared.services.load().has_heard_members || shared.start.elapsed() >= WARM_UP_TIMEOUT
}

/// The period after a start in which negative answers are delayed.
#[derive(Debug)]
pub(super) struct WarmUp {
    /// The zone's serial; `None` once the warm-up is over.
    heard: watch::Sender<Option<u32>>,
}

impl Default for WarmUp {
    fn default() -> Self {
        Self { heard: watch::Sender::new(Some(0)) }
    }
}

impl WarmUp {
    pub(super) fn is_over(&self) -> bool {
        self.heard.borrow().is_none()
    }

    /// Polls the zone's serial until the warm-up is over.
    pub(super) async fn run(&self, serial: impl Fn() -> u32, is_warmed_up: impl Fn() -> bool) {
        while !is_warmed_up() {
            let now = Some(serial());
            self.heard.send_if_modified(|known| std::mem::replace(known, now) != now);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.heard.send_replace(None);
    }

    /// Retries `answer` after each change of the zone until it gives a result; `None` if too many queries are pending.
    pub(super) async fn until<T>(&self, answer: impl Fn() -> Option<T>) -> Option<T> {
        if self.heard.receiver_count() >= MAX_PENDING_QUERIES {
            return None;
        }
        let mut heard = self.heard.subscribe();
        loop {
            if let Some(answer) = answer() {
                return Some(answer);
            }
            heard.changed().await.ok()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn question_is_kept_until_its_name_is_heard_or_denials_count() {
        let (warm_up, serial, is_warmed_up) = (WarmUp::default(), Cell::new(1), Cell::new(false));
        let known = |name: u32| (serial.get() >= name).then_some("there");
        let denied = || warm_up.is_over().then_some("not there");
        let early = async {
            let found = warm_up.until(|| known(2).or_else(denied)).await;
            assert!(!warm_up.is_over(), "it is answered as soon as it can be");
            is_warmed_up.set(true);
            found
        };
        let others = async {
            // Everybody waits by now.
            tokio::task::yield_now().await;
            serial.set(2);
        };
        let never = warm_up.until(|| known(3).or_else(denied));
        let running = warm_up.run(|| serial.get(), || is_warmed_up.get());
        let (early, never, (), ()) = tokio::join!(early, never, others, running);
        assert_eq!((early, never), (Some("there"), Some("not there")));
    }

    #[tokio::test]
    async fn no_more_than_so_many_questions_are_kept() {
        let warm_up = WarmUp::default();
        let pending: Vec<_> = (0..MAX_PENDING_QUERIES).map(|_| warm_up.heard.subscribe()).collect();
        assert_eq!(warm_up.until(|| Some(())).await, None);
        drop(pending);
        assert_eq!(warm_up.until(|| Some(())).await, Some(()));
    }
}
