//! Pings from a namespace, each echo accounted for by its number.
//!
//! `ping -c N` gives up on its last echo after twice the longest round trip, or one interval, whatever `-W` says: too short on a
//! busy machine. So `ping` runs without a count here, is read line by line, and is ended once the echoes asked for are decided.

use anyhow::{Context as _, Result, bail, ensure};
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read};
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::netns::{self, View};

/// The counts of one run of `ping`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PingReport {
    /// Echo requests that were asked for and sent.
    pub sent: u32,
    /// Those of them that were answered, each counted once.
    pub received: u32,
    /// The sequence numbers of the others.
    pub lost: Vec<u32>,
    /// Everything ping printed, errors from routers included.
    pub text: String,
}

impl PingReport {
    /// Every request was answered.
    pub fn is_lossless(&self) -> bool {
        self.sent > 0 && self.received == self.sent
    }

    /// Median round trip time in milliseconds, where there was one.
    pub fn median_ms(&self) -> Option<f64> {
        let times = self.times_ms();
        times.get(times.len() / 2).copied()
    }

    /// The round trip times in milliseconds, shortest first.
    pub fn times_ms(&self) -> Vec<f64> {
        let times = self.text.split("time=").skip(1).filter_map(|rest| rest.split(' ').next()?.parse::<f64>().ok());
        let mut times: Vec<f64> = times.collect();
        times.sort_by(f64::total_cmp);
        times
    }
}

/// Runs `ping -n` with the given words to an address. `-c` is required; `-i` defaults to 1 s and `-W` to 10 s.
///
/// Each answer may take until `-W` after the last echo was due, with as much time again as sending takes.
pub fn ping(view: &View, options: &str, to: &str) -> Result<PingReport> {
    let pings = Pings::start(view, options, to)?;
    ensure!(pings.options.count.is_some(), "ping {options}: say how many with -c");
    pings.finish()
}

/// How long a ping runs at most.
const MAX_DURATION: Duration = Duration::from_secs(300);

/// A `ping` that runs beside other work, for five minutes at most.
#[derive(Debug)]
pub struct Pings {
    child: Child,
    options: Options,
    lines: Receiver<String>,
    started: Instant,
    replies: Replies,
}

impl Pings {
    /// Starts `ping -n` with the given words to an address; without `-c` it goes on until it is stopped.
    pub fn start(view: &View, options: &str, to: &str) -> Result<Pings> {
        let options = Options::parse(options)?;
        let timeout = options.timeout.as_secs_f64().to_string();
        let mut argv = vec!["ping", "-n"];
        // With a single echo, `ping` does honour `-W`.
        if options.count == Some(1) {
            argv.extend(["-c", "1", "-W", &timeout]);
        } else {
            argv.extend(["-w", "300"]);
        }
        argv.extend(options.extra.iter().map(String::as_str));
        argv.push(to);
        let mut command = netns::command(view, &argv)?;
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context("ping could not be started")?;
        let (sender, lines) = mpsc::channel();
        let outputs: [Option<Box<dyn Read + Send>>; 2] =
            [child.stdout.take().map(|out| Box::new(out) as _), child.stderr.take().map(|out| Box::new(out) as _)];
        for output in outputs.into_iter().flatten() {
            let sender = sender.clone();
            // Ends with the output, which ends with the process.
            std::thread::spawn(move || {
                for line in BufReader::new(output).lines().map_while(Result::ok) {
                    if sender.send(line).is_err() {
                        return;
                    }
                }
            });
        }
        Ok(Pings { child, options, lines, started: Instant::now(), replies: Replies::default() })
    }

    /// Stops the ping once every echo up to the newest seen so far is decided or `-W` has passed, and returns their
    /// results.
    pub fn stop(mut self) -> Result<PingReport> {
        while let Ok(line) = self.lines.try_recv() {
            self.replies.note(line);
        }
        let newest = self.replies.newest;
        self.decide(newest, Instant::now() + self.options.timeout)
    }

    /// Waits until this many more echoes are decided, or `-W` has passed.
    pub fn wait_for_more(&mut self, count: u32) -> Result<()> {
        while let Ok(line) = self.lines.try_recv() {
            self.replies.note(line);
        }
        self.decide(self.replies.newest + count, Instant::now() + self.options.timeout).map(drop)
    }

    /// Ends the ping at once, and returns the results of everything it has printed.
    pub fn cancel(mut self) -> PingReport {
        let _ = self.child.kill();
        for line in &self.lines {
            self.replies.note(line);
        }
        self.replies.report(self.options.count.unwrap_or(self.replies.newest))
    }

    /// Waits until every echo asked for by `-c` was answered or given up.
    pub fn finish(mut self) -> Result<PingReport> {
        let Some(count) = self.options.count else { bail!("a ping without a count has no end") };
        let Options { interval, timeout, .. } = self.options;
        let limit = if count == 1 { MAX_DURATION } else { interval * count * 2 + timeout };
        self.decide(count, self.started + limit)
    }

    fn decide(&mut self, count: u32, limit: Instant) -> Result<PingReport> {
        while !self.replies.are_decided(count) {
            match self.lines.recv_timeout(limit.saturating_duration_since(Instant::now())) {
                Ok(line) => self.replies.note(line),
                Err(RecvTimeoutError::Timeout) => break,
                // It exited by itself, because it could not do what was asked or its five minutes were up.
                Err(RecvTimeoutError::Disconnected) => {
                    let status = self.child.wait()?;
                    // 1: no reply, or one that says why not.
                    ensure!(matches!(status.code(), Some(0 | 1)), "ping: {status}: {}", self.replies.text);
                    break;
                }
            }
        }
        Ok(self.replies.report(count))
    }
}

impl Drop for Pings {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The given arguments, without those that we handle ourselves.
#[derive(Debug, Clone, PartialEq)]
struct Options {
    count: Option<u32>,
    interval: Duration,
    timeout: Duration,
    extra: Vec<String>,
}

impl Options {
    fn parse(text: &str) -> Result<Options> {
        let mut options =
            Options { count: None, interval: Duration::from_secs(1), timeout: Duration::from_secs(10), extra: vec![] };
        let seconds = |value: Option<&str>| -> Result<Duration> {
            Ok(Duration::try_from_secs_f64(value.context("a number of seconds is missing")?.parse()?)?)
        };
        let mut rest = text.split_whitespace();
        while let Some(word) = rest.next() {
            match word {
                "-c" => options.count = Some(rest.next().context("a count is missing")?.parse()?),
                "-W" => options.timeout = seconds(rest.next())?,
                "-i" => {
                    options.interval = seconds(rest.next())?;
                    options.extra.extend(["-i".to_owned(), options.interval.as_secs_f64().to_string()]);
                }
                "-q" | "-w" | "-f" => bail!("ping {text}: {word} does not go with counting each echo"),
                other => options.extra.push(other.to_owned()),
            }
        }
        Ok(options)
    }
}

/// The replies parsed so far.
#[derive(Debug, Default)]
struct Replies {
    answered: BTreeSet<u32>,
    /// Refused on the way, by a router.
    refused: BTreeSet<u32>,
    /// Refused by the local host; these lines have no sequence number.
    unsent: u32,
    newest: u32,
    text: String,
}

impl Replies {
    fn note(&mut self, line: String) {
        let number = line
            .split_once("icmp_seq=")
            .and_then(|(_, rest)| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok());
        match number {
            Some(number) if line.contains(" bytes from ") => {
                self.answered.insert(number);
                self.newest = self.newest.max(number);
            }
            Some(number) => {
                self.refused.insert(number);
                self.newest = self.newest.max(number);
            }
            None if line.starts_with("ping: ") => self.unsent += 1,
            None => (),
        }
        self.text += &line;
        self.text.push('\n');
    }

    fn are_decided(&self, count: u32) -> bool {
        let decided = self.answered.union(&self.refused).filter(|number| **number <= count).count();
        u32::try_from(decided).unwrap_or(u32::MAX).saturating_add(self.unsent) >= count
    }

    fn report(&self, count: u32) -> PingReport {
        let received = self.answered.iter().filter(|number| **number <= count).count();
        let lost = (1..=count).filter(|number| !self.answered.contains(number)).collect();
        PingReport { sent: count, received: u32::try_from(received).unwrap_or(u32::MAX), lost, text: self.text.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replies(lines: &[&str]) -> Replies {
        let mut replies = Replies::default();
        lines.iter().for_each(|line| replies.note((*line).to_owned()));
        replies
    }

    fn answer(number: u32) -> String {
        format!("64 bytes from 10.0.0.1: icmp_seq={number} ttl=64 time=0.05 ms")
    }

    #[test]
    fn echoes_are_counted_once_each_and_none_beyond_those_asked_for() {
        let lines = [answer(1), answer(3), format!("{} (DUP!)", answer(1)), answer(4)];
        let replies = replies(&lines.each_ref().map(String::as_str));
        assert!(!replies.are_decided(3), "the second is open");
        assert_eq!((replies.report(3).sent, replies.report(3).received), (3, 2));
        assert!(!replies.report(3).is_lossless());
        assert_eq!(replies.report(3).lost, [2]);
        assert_eq!(replies.report(4).received, 3);
    }

    #[test]
    fn answer_that_comes_after_a_later_one_counts() {
        let replies = replies(&[&answer(2), &answer(1)]);
        assert!(replies.are_decided(2) && replies.report(2).is_lossless());
        assert_eq!(replies.report(2).median_ms(), Some(0.05));
    }

    #[test]
    fn refusal_decides_an_echo_but_is_no_answer() {
        let replies = replies(&[
            "PING 10.0.0.1 (10.0.0.1) 1472(1500) bytes of data.",
            "From 10.0.0.9 icmp_seq=1 Frag needed and DF set (mtu = 1420)",
            "ping: local error: message too long, mtu=1420",
        ]);
        assert!(replies.are_decided(2) && !replies.are_decided(3));
        assert_eq!(replies.report(2).received, 0);
    }

    #[test]
    fn words_that_are_ours_do_not_reach_ping() {
        let options = Options::parse("-c 100 -i 0.01 -W 2 -s 1472 -M dont").unwrap();
        assert_eq!(options.extra.join(" "), "-i 0.01 -s 1472 -M dont");
        assert_eq!((options.count, options.timeout), (Some(100), Duration::from_secs(2)));
        assert!(Options::parse("-c 5 -w 5").unwrap_err().to_string().contains("-w"));
        assert!(Options::parse("-c").is_err() && Options::parse("-i x").is_err() && Options::parse("-W -1").is_err());
    }

    #[test]
    fn silence_is_no_success() {
        assert!(!replies(&[]).report(0).is_lossless());
        assert!(!replies(&[]).report(1).is_lossless());
    }
}
