//! Compares this node's clock with the API server's before the issuer's state is lent to overlayd.
//!
//! A new issuer certifies itself, and its daemon takes a fresh certificate as proof that the clock is right.

use std::time::SystemTime;

use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use kube::Client;
use kube::api::GetParams;
use kube::client::Body;
use kube::core::Request;
use overlay_control::{ApiError, Code, Timestamp};

use super::cluster::request;

/// How many seconds the clocks may differ: as many as certificates are backdated.
const TOLERANCE_SECS: u64 = 300;

/// Refuses if the clocks are too far apart.
pub(super) async fn check(client: &Client) -> Result<(), ApiError> {
    let asking = async {
        let version = Request::new("").get("version", &GetParams::default()).map_err(kube::Error::BuildRequest)?;
        client.send(version.map(Body::from)).await
    };
    let response = request("ask the API server for the time", asking).await?;
    let date = response.headers().get("date").and_then(|value| value.to_str().ok());
    compare(Timestamp::from(SystemTime::now()).unix_ms() / 1000, date.unwrap_or_default())
}

/// A `Date` header that a proxy has removed or garbled says nothing against the clock.
fn compare(unix_now: u64, date: &str) -> Result<(), ApiError> {
    let theirs = DateTimeParser::new().parse_timestamp(date).ok().and_then(|time| u64::try_from(time.as_second()).ok());
    let Some(theirs) = theirs.filter(|theirs| theirs.abs_diff(unix_now) > TOLERANCE_SECS) else { return Ok(()) };
    let (minutes, side) = (theirs.abs_diff(unix_now) / 60, if unix_now > theirs { "ahead of" } else { "behind" });
    Err(ApiError::new(
        Code::NotReady,
        "the issuer does not trust the clock of its node",
        format!("it is {minutes} minutes {side} the API server's, so certificates could get wrong dates"),
        "correct whichever clock is wrong, for example with `timedatectl set-ntp true`; the issuer keeps trying",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_may_differ_by_the_backdating_of_certificates() {
        let (date, unix) = ("Fri, 15 Jan 2027 08:00:00 GMT", 1_800_000_000);
        assert_eq!([unix - 300, unix + 300].map(|now| compare(now, date)), [Ok(()), Ok(())]);
        assert!(compare(unix + 301, date).unwrap_err().why.contains("5 minutes ahead"));
        assert!(compare(unix - 3600, date).unwrap_err().why.contains("60 minutes behind"));
        assert_eq!(compare(unix, ""), Ok(()));
    }
}
