//! Problems and fallbacks that hosts have at the end of a test. Each one that the test does not expect fails it.

use std::time::Duration;

use overlay_control::api::{Problem, Request, Response};

use crate::errors::ErrorWatch;
use crate::lab::{Host, Lab};
use crate::timing::MAX_WAIT;
use crate::wait_for;

/// Codes that say nothing about a test: every new cluster lacks a backup, and the others depend on the machine's kernel.
const ALWAYS_EXPECTED: [&str; 5] =
    ["NO_BACKUP", "DNS_UNGUARDED", "JOINING_REFUSED", "UDP_JOINING_OFF", "SEGMENTATION_OFF"];
/// How long a daemon may take to answer. One that a test has frozen is not judged.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl ErrorWatch {
    /// Reports unexpected problems that persist. `look` returns each host's current ones.
    pub(crate) fn report_lasting(&self, look: impl Fn() -> Vec<(String, Problem)>) {
        if std::thread::panicking() {
            return;
        }
        let mut found = Vec::new();
        // A problem that the test has just repaired takes a moment to go.
        let _ = wait_for("problems to end", MAX_WAIT, || {
            found = look();
            found.retain(|(_, it)| !ALWAYS_EXPECTED.contains(&it.code.as_str()) && !self.is_expected(&line(it)));
            found.is_empty().then_some(())
        });
        found.iter().for_each(|(host, problem)| self.report(host, &line(problem)));
    }
}

impl Lab {
    /// Allows hosts to end with problems or fallbacks of these codes; they do not have to. This lasts as long as the lab.
    pub fn expect_problems(&self, codes: &[&str]) {
        codes.iter().for_each(|code| self.errors.expect(&format!("ends with {code}:")));
    }

    /// Hands the unexpected problems of the running daemons to the watch for errors.
    pub(crate) fn report_problems(&self) {
        self.errors.report_lasting(|| {
            let of_host = |host: &Host| {
                let name = host.name().to_owned();
                self.problems_of(&name).into_iter().flatten().map(move |problem| (name.clone(), problem))
            };
            self.hosts().iter().flat_map(of_host).collect()
        });
    }

    fn problems_of(&self, host: &str) -> Option<Vec<Problem>> {
        self.daemon_pid(host).ok()?;
        let mut daemon = self.control(host).ok()?;
        daemon.set_timeout(ANSWER_TIMEOUT).ok()?;
        let Response::Status(status) = daemon.call(Request::Status).ok()? else { return None };
        Some([status.problems, status.fallbacks].concat())
    }
}

fn line(problem: &Problem) -> String {
    format!("ends with {}: {}: {}", problem.code, problem.what, problem.why).replace('\n', " ")
}
