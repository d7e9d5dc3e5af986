//! A token bucket for the replies that the packet path generates.

use overlay_wire::bucket::{Millis, Rate, TokenBucket};

/// Answers per second and in one burst. A host that is refused more often learns nothing new.
const RATE: Rate = Rate { per_second: 1000, burst: 200 };

/// Limits the answers that the packet path sends.
#[derive(Debug)]
pub(crate) struct ReplyLimiter(TokenBucket<Millis>);

impl ReplyLimiter {
    pub(crate) fn new() -> Self {
        Self(TokenBucket::full(RATE, Millis(0)))
    }

    /// Takes one token at `now_ms`; false when none is left.
    pub(crate) fn take(&mut self, now_ms: u64) -> bool {
        self.0.take(RATE, 1, Millis(now_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_then_rate_is_granted() {
        let mut limiter = ReplyLimiter::new();
        assert_eq!((0..1000).filter(|_| limiter.take(5)).count(), 200);
        assert_eq!((0..1000).filter(|_| limiter.take(105)).count(), 100);
        assert!(!limiter.take(0), "time that goes back grants nothing");
    }
}
