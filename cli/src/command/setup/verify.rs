//! The end of a run: waits until the changes have taken effect, runs the self-test, and says what comes next.

use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::{Finding, FindingStatus, Problem, ProxyHost, ProxyRunState, Status, call};
use overlay_control::codes::{Code, exit};
use overlay_plugins::docker_dns::DockerDns;

use super::report::{self, PlanReport, StepState};
use super::request::SetupRequest;
use crate::command::{Context, doctor, selftest};
use crate::output::{CliError, CliResult, Output};
use crate::terminal::TextStyle;

/// The wait for changes to take effect. The daemon notices one in `iptables-legacy` only after half a minute.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(40);
/// The time after which the user is told about the wait.
const SILENT_WAIT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(200);

pub(super) fn run(context: &mut Context<'_>, request: &SetupRequest, report: &mut PlanReport) -> CliResult {
    settle(context, |status| unfinished(status, request, report))?;
    let engines = if request.args.steps.no_engines { Vec::new() } else { selftest::connected_engines(context) };
    report.findings = selftest::findings(context, &engines)?;

    let status = context.call(call::Status)?;
    report.findings.extend(unfinished(&status, request, report));
    report.problems.clone_from(&status.problems);
    for host in proxy_hosts(&status, request).filter(|host| host.state == ProxyRunState::Unreachable) {
        report.reminders.push(format!("check the proxy on {}, which does not answer", host.name));
    }
    if report.has(StepState::Declined) {
        let note =
            format!("Docker keeps its earlier DNS settings until you run `{}`", DockerDns::of_host().restart_command());
        context.output.remark(&note);
        report.notes.push(note);
    }

    let has_failed = blame_this_host(&report.findings);
    if !context.output.json && (has_failed || !context.output.quiet) {
        report::print(context.output, |output| {
            if report.has(StepState::Done) {
                output.line("")?;
            }
            doctor::show(output, &report.findings)?;
            output.line("")?;

            if has_failed {
                output.line("The setup is not finished. Fix the failed checks, and run the command again.")?;
            } else {
                print_success(output, request, &status)?;
            }
            print_advice(output, &report.reminders)
        });
    }
    Ok(if has_failed { exit::FAILED } else { exit::OK })
}

/// Whether the findings count against this host. A silent member does not, as long as another one answers.
fn blame_this_host(findings: &[Finding]) -> bool {
    let is_about_peers = |finding: &Finding| finding.check == selftest::PEERS;
    let reaches_a_peer = findings.iter().any(|finding| is_about_peers(finding) && finding.status == FindingStatus::Ok);

    let mut bad = findings.iter().filter(|finding| finding.status == FindingStatus::Bad);
    bad.any(|finding| !(reaches_a_peer && is_about_peers(finding)))
}

/// Waits until the daemon is ready and nothing is `unfinished`, or the time is up.
fn settle(context: &mut Context<'_>, unfinished: impl Fn(&Status) -> Vec<Finding>) -> Result<(), CliError> {
    let started = Instant::now();
    let mut has_told_user = false;

    while started.elapsed() < SETTLE_TIMEOUT {
        let status = match context.call(call::Status) {
            // The answer waits for the daemon's work on the firewall, which takes seconds on a slow machine.
            Err(CliError::Api(error)) if Code::from_name(&error.code) == Some(Code::Timeout) => {
                context.disconnect();
                continue;
            }
            answer => answer?,
        };

        match unfinished(&status).first() {
            None if status.ready => break,
            Some(finding) if started.elapsed() > SILENT_WAIT && !has_told_user => {
                context.output.remark(&format!("still waiting, because {}", finding.why));
                has_told_user = true;
            }
            _ => {}
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// The conditions that a finished run should have ended.
fn unfinished(status: &Status, request: &SetupRequest, report: &PlanReport) -> Vec<Finding> {
    let mut findings = Vec::new();
    for Problem { code, what, why, next } in &status.problems {
        let check = match ProblemCode::from_name(code) {
            Some(ProblemCode::ForwardDropped | ProblemCode::Firewall) => "firewall",
            Some(ProblemCode::DockerDns) => "docker",
            Some(ProblemCode::DockerRestart) if !report.has(StepState::Declined) => "docker",
            _ => continue,
        };
        findings.push(bad(check, format!("{what}: {why}"), next));
    }

    findings.extend(proxy_hosts(status, request).filter_map(stopped_proxy));
    findings
}

/// The hosts whose proxy this run answers for: this one, and with a domain all others of the same proxy.
fn proxy_hosts<'a>(status: &'a Status, request: &SetupRequest) -> impl Iterator<Item = &'a ProxyHost> + use<'a> {
    let is_own = move |host: &ProxyHost| host.name == status.host.name;
    let has_domain = request.domain.is_some();

    let mut proxies = status.sites.iter().flat_map(|sites| &sites.proxies);
    let own = proxies.find(|proxy| proxy.hosts.iter().any(is_own));
    own.into_iter().flat_map(|proxy| &proxy.hosts).filter(move |host| has_domain || is_own(host))
}

fn stopped_proxy(host: &ProxyHost) -> Option<Finding> {
    let fix = "see `journalctl -u 'overlay-proxy*'` there; if another program has its ports, stop that, or take the host \
               out with `overlayctl proxy set NAME --hosts`";
    (host.state == ProxyRunState::Stopped)
        .then(|| bad("proxy", format!("the proxy does not run on {}", host.name), fix))
}

fn bad(check: &str, why: String, fix: &str) -> Finding {
    Finding { check: check.to_owned(), status: FindingStatus::Bad, why, fix: Some(fix.to_owned()), undo: None }
}

fn print_success(output: &mut Output, request: &SetupRequest, status: &Status) -> Result<(), CliError> {
    let host = &status.host;
    output.styled(&[(TextStyle::Good, &format!("{} is set up in the cluster {}.", host.name, host.cluster))])?;

    let mut advice = Vec::new();
    for problem in &status.problems {
        if ProblemCode::from_name(&problem.code) == Some(ProblemCode::NoBackup) {
            advice.push("`overlayctl ca export FILE` backs up the cluster's key".to_owned());
            advice.push("`overlayctl ca recovery-key FILE` lets you recover if it is stolen".to_owned());
        } else {
            advice.push(format!("see `overlayctl status`: {}", problem.what));
        }
    }
    if status.peers.is_empty() {
        advice.push("`overlayctl node add USER@HOST` adds a host".to_owned());
    }
    if let Some(name) = request.domain.as_ref().map(|domain| &domain.name) {
        advice.push(format!(
            "point *.{name} at the proxy's hosts in your DNS, and label a container `overlay.service.host=www.{name}`"
        ));
    }
    print_advice(output, &advice)
}

pub(crate) fn print_advice(output: &mut Output, advice: &[String]) -> Result<(), CliError> {
    let label = "next: ";
    advice.iter().try_for_each(|line| output.paragraph((TextStyle::Plain, label), line, label.len()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use overlay_control::api::ApiError;
    use overlay_control::frame::{
        self, ControlReply, MAX_REPLY_BYTES, MAX_REQUEST_BYTES, PROTOCOL_VERSION, ReplyFrame,
    };

    use super::*;
    use crate::args::GlobalArgs;

    #[test]
    fn wait_outlasts_a_timeout_but_no_other_error() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("overlayd.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        std::thread::spawn(move || {
            for code in [Code::Timeout, Code::Timeout, Code::NotMember] {
                let (mut stream, _) = listener.accept().unwrap();
                frame::read(&mut stream, MAX_REQUEST_BYTES).unwrap();
                let reply = ControlReply::Error(ApiError::new(code, "", "", ""));
                frame::write(&mut stream, &ReplyFrame { version: PROTOCOL_VERSION, reply }, MAX_REPLY_BYTES).unwrap();
            }
        });
        let mut output =
            Output::new(&GlobalArgs { json: false, socket: socket.clone(), quiet: true, refuse_opening: false });
        let mut context =
            Context { socket, client: None, assessment: crate::command::ExposureCheck::Off, output: &mut output };

        let Err(CliError::Api(error)) = settle(&mut context, |_| Vec::new()) else { panic!("no error of the daemon") };
        assert_eq!(error.code, Code::NotMember.name());
    }
}
