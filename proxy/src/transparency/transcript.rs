//! Everything that the two ends of an exchange have received, and when.
//!
//! Times are whole seconds from the start of the exchange. They are exact under paused time, so they show whether the
//! proxy holds anything back.

use std::collections::BTreeMap;

use ring::digest::{SHA256, digest};

use super::script::{HeaderField, MessageHead};
use super::transport::ReceiveFailure;

/// The most lines that a diff shows of each transcript.
const MAX_DIFF_LINES: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Transcript {
    /// There is only one, unless the proxy has lost or repeated it.
    pub(super) requests: Vec<RecordedMessage>,
    pub(super) interim: Vec<RecordedMessage>,
    pub(super) response: Option<RecordedMessage>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RecordedMessage {
    pub(super) head: MessageHead,
    pub(super) head_secs: u64,
    pub(super) body: Vec<u8>,
    /// The number of the body's bytes that arrived in each second.
    pub(super) arrivals: BTreeMap<u64, usize>,
    pub(super) trailers: Vec<HeaderField>,
    pub(super) failure: Option<ReceiveFailure>,
    pub(super) end_secs: u64,
}

impl Transcript {
    pub(super) fn messages(&mut self) -> impl Iterator<Item = &mut RecordedMessage> {
        self.requests.iter_mut().chain(&mut self.interim).chain(&mut self.response)
    }

    /// The lines that only this transcript has (`-`), and those that only the other has (`+`).
    pub(super) fn diff(&self, other: &Self) -> Vec<String> {
        if self == other {
            return Vec::new();
        }

        let own_lines = self.lines();
        let other_lines = other.lines();
        let diff = [surplus('-', &own_lines, &other_lines), surplus('+', &other_lines, &own_lines)].concat();
        if !diff.is_empty() {
            return diff;
        }

        let (own, other) = own_lines.iter().zip(&other_lines).find(|(own, other)| own != other).unwrap();
        vec![format!("- first {own:.160}"), format!("+ first {other:.160}")]
    }

    fn lines(&self) -> Vec<String> {
        let requests = self.requests.iter().flat_map(|request| request.lines("request"));
        let interim = self.interim.iter().flat_map(|response| response.lines("interim"));
        let response = self.response.iter().flat_map(|response| response.lines("response"));
        requests.chain(interim).chain(response).collect()
    }
}

impl RecordedMessage {
    fn lines(&self, label: &str) -> Vec<String> {
        let mut lines = vec![self.head.line.clone(), format!("head after {} s", self.head_secs)];
        lines.push(match self.failure {
            Some(failure) => format!("{failure:?} after {} s", self.end_secs),
            None => format!("end after {} s", self.end_secs),
        });

        lines.extend(self.head.fields.iter().map(HeaderField::to_string));
        lines.extend(self.arrivals.iter().map(|(second, length)| format!("{length} bytes after {second} s")));
        if !self.body.is_empty() {
            lines.push(format!("body with digest {:02x?}", &digest(&SHA256, &self.body).as_ref()[..4]));
        }
        lines.extend(self.trailers.iter().map(|field| format!("trailer {field}")));

        lines.iter().map(|line| format!("{label}: {line}")).collect()
    }
}

/// The first of the lines that remain once each of `others` has cancelled its equal.
fn surplus(sign: char, lines: &[String], others: &[String]) -> Vec<String> {
    let mut remaining: Vec<_> = lines.iter().collect();
    for other in others {
        if let Some(position) = remaining.iter().position(|line| *line == other) {
            remaining.remove(position);
        }
    }
    remaining.iter().take(MAX_DIFF_LINES).map(|line| format!("{sign} {line:.160}")).collect()
}
