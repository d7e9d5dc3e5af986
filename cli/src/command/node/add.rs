//! `overlayctl node add`: installs this release on another host over SSH, and runs `setup` there.
//!
//! Every step follows from that host's present state, so a second run finishes one that was cut short.

use std::io::{self, IsTerminal as _};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_control::api::{ApiError, Problem};
use overlay_control::codes::{Code, exit};
use serde::Serialize;

use super::interrupt::InterruptFlag;
use super::package::{self, PackageFile, VERSION};
use super::plan::{ClusterHosts, JoinStatus, NodeAddPlan, PackageSource};
use super::shell::{MessageMode, RemoteShell};
use super::target::{SetupReport, TargetHost, TargetSurvey};
use super::{admission, ssh};
use crate::args::NodeAddArgs;
use crate::command::Context;
use crate::command::setup::{self, SiteRole, print, print_progress};
use crate::output::{CliError, CliResult, Output};
use crate::terminal::TextStyle;
use crate::units;

/// The wait for gossip to bring the proxy's definition to the new host.
const DEFINITION_TIMEOUT: Duration = Duration::from_secs(60);
const DEFINITION_POLL: Duration = Duration::from_millis(500);

/// The result, as `--json` prints it.
#[derive(Default, Serialize)]
struct NodeAddSummary {
    name: String,
    cluster: String,
    changed: bool,
    plan: Vec<String>,
    notes: Vec<String>,
    /// The work that is left to the user on the new host.
    reminders: Vec<String>,
    /// The problems in the new host's status.
    problems: Vec<Problem>,
}

/// A run from the moment that it has a plan.
struct NodeAddRun<'a> {
    args: &'a NodeAddArgs,
    interrupt: InterruptFlag,
    target: TargetHost,
    plan: NodeAddPlan,
    /// The largest part in sites that the options and earlier runs allow.
    role: SiteRole,
    summary: NodeAddSummary,
}

pub(super) fn run(context: &mut Context<'_>, args: &NodeAddArgs) -> CliResult {
    let given = args.package.as_deref().map(PackageFile::open).transpose()?;
    let source = match &given {
        Some(package) => PackageSource::Given(package.format),
        None if package::is_from_deb() => PackageSource::InstalledDeb,
        None => PackageSource::Installed,
    };
    check_caller(context.output, args)?;
    let cluster_hosts = admission::cluster_hosts(context)?;

    let interrupt = InterruptFlag::catch()?;
    let messages = if context.output.json { MessageMode::InErrorsOnly } else { MessageMode::Shown };
    let shell = RemoteShell::open(&args.destination, messages, interrupt.clone(), |command| ssh::start(args, command))?;
    let mut target = TargetHost::prepare(shell, &args.destination)?;

    let survey = target.survey()?;
    let membership = target.membership()?;
    let login_host = ssh::short_host(&args.destination);
    let plan = NodeAddPlan::decide(
        &survey,
        membership.as_ref(),
        &cluster_hosts,
        source,
        args.member.name.as_deref(),
        login_host,
    )?;

    let recorded =
        if plan.join_status == JoinStatus::Member { setup::recorded_role(context, &plan.name)? } else { None };
    let role = if args.no_sites { SiteRole::Excluded } else { recorded.unwrap_or(SiteRole::Proxy) };
    context.disconnect();

    let summary =
        NodeAddSummary { name: plan.name.clone(), cluster: cluster_hosts.cluster.clone(), ..NodeAddSummary::default() };
    let mut addition = NodeAddRun { args, interrupt, target, plan, role, summary };
    addition.show_plan(context.output, &survey, &cluster_hosts);

    if !args.steps.dry_run {
        if !addition.confirm("Go ahead?".to_owned())? {
            print_progress(context.output, "nothing was changed");
            return Ok(exit::FAILED);
        }
        addition.install(context.output, given)?;
        addition.join(context)?;
        addition.complete(context)?;
    }
    if context.output.json {
        context.output.object("node-add", &addition.summary)?;
    }
    Ok(exit::OK)
}

fn check_caller(output: &Output, args: &NodeAddArgs) -> Result<(), ApiError> {
    if !args.steps.yes && !args.steps.dry_run && (output.json || !io::stdin().is_terminal()) {
        let why = "node add asks before it changes a host, and can do so only on a terminal and without --json";
        let next = "read the plan with --dry-run, and add --yes to carry it out";
        return Err(ApiError::new(Code::Usage, "nothing was changed", why, next));
    }
    if !rustix::process::geteuid().is_root() {
        let why = "only root can record a host's part in the sites that `setup` made";
        let next = "run it with sudo, which still uses your own SSH keys";
        return Err(ApiError::new(Code::Permission, "node add needs root", why, next));
    }
    Ok(())
}

impl NodeAddRun<'_> {
    fn show_plan(&mut self, output: &mut Output, survey: &TargetSurvey, cluster_hosts: &ClusterHosts) {
        let args = self.args;
        let mut steps = self.plan.steps(survey, &cluster_hosts.cluster);
        steps.extend(setup_steps(args, survey));
        if cluster_hosts.has_proxy {
            let step = match self.role {
                SiteRole::Proxy => "let it serve the domains from `setup`, on ports 80 and 443 if they are free",
                SiteRole::InstancesOnly => {
                    "let its containers use the domains from `setup`, and leave its ports 80 and 443 alone as before"
                }
                SiteRole::Excluded => "add it to no proxy or domain, because of --no-sites now or earlier",
            };
            steps.push(step.to_owned());
        }
        steps.push("run the self-test".to_owned());

        if !output.json && (args.steps.dry_run || !args.steps.yes || !output.quiet) {
            print(output, |output| {
                output.styled(&[(
                    TextStyle::Heading,
                    &format!("The plan for {} ({}):", self.plan.name, args.destination),
                )])?;
                for (index, step) in steps.iter().enumerate() {
                    output.line(&format!("  {}. {step}", index + 1))?;
                }
                output.line("")
            });
        }
        self.summary.plan = steps;

        if let Some(version) = survey.version.as_ref().filter(|_| self.plan.install.is_none()) {
            self.note(output, format!("it has overlayd {version} already, and keeps it"));
        }
    }

    fn install(&mut self, output: &mut Output, given: Option<PackageFile>) -> Result<(), ApiError> {
        if let Some(format) = self.plan.install {
            print_progress(output, &format!("installing overlayd {VERSION}"));
            let package = given.map_or_else(|| PackageFile::of_this_host(format), Ok);
            // Ctrl-C also ends the programs that pack.
            self.interrupt.check()?;

            self.target.install(package?)?;
            self.summary.changed = true;
        }
        Ok(())
    }

    fn join(&mut self, context: &mut Context<'_>) -> Result<(), CliError> {
        match self.plan.join_status {
            JoinStatus::Member => return Ok(()),
            JoinStatus::Outside => {}
            JoinStatus::OldIdentity => self.target.retire_identity()?,
            JoinStatus::Removed => self.target.leave()?,
        }
        self.target.start_daemon()?;
        print_progress(context.output, "joining");

        let name = self.plan.name.as_str();
        let seen_as = self.target.client.filter(|address| self.args.at.is_empty() && is_public_v4(*address));
        let addresses = self.args.at.iter().cloned().chain(seen_as.map(|address| address.to_string()));
        let at_flags: Vec<String> = addresses.map(|address| format!("--at={address}")).collect();

        let mut flags = setup_flags(self.args);
        if self.args.steps.no_restart || !self.args.steps.yes {
            flags.push("--no-restart");
        }
        flags.extend(["--name", name]);
        flags.extend(at_flags.iter().map(String::as_str));

        // A machine must not gain rights by the name that it reports.
        let is_typed = self.args.member.name.is_some() || ssh::short_host(&self.args.destination) == name;
        let report = admission::admit(context, &mut self.target, is_typed.then_some(name), &flags)?;
        self.record(context.output, report);
        Ok(())
    }

    /// The steps that need a member: the sites, and a restart of Docker.
    fn complete(&mut self, context: &mut Context<'_>) -> Result<(), CliError> {
        let name = self.plan.name.clone();
        let unfinished =
            |error: ApiError| ApiError { what: format!("{}; {}", error.what, admission::UNFINISHED), ..error };
        let mut flags = setup_flags(self.args);
        let preview = self.target.complete(&[&flags[..], &["--dry-run"]].concat()).map_err(unfinished)?;

        let may_restart = match preview.steps.iter().find(|step| step.restarts_docker()) {
            Some(step) if !self.args.steps.no_restart => {
                let effect = crate::output::printable_lines(&step.details.join("; "));
                self.confirm(format!("Restart Docker on {name} ({effect})?")).map_err(unfinished)?
            }
            _ => false,
        };

        self.extend_sites(context, &preview.busy_web_ports)?;
        if setup::runs_proxy(context, &name)? {
            self.await_proxy_definition().map_err(unfinished)?;
        }

        if !may_restart {
            flags.push("--no-restart");
        }
        let report = self.target.complete(&flags).map_err(unfinished)?;
        self.record(context.output, report);
        if self.plan.join_status != JoinStatus::Member {
            self.target.record_machine().map_err(unfinished)?;
        }

        for problem in &self.summary.problems {
            context.output.remark(&format!("see `overlayctl status` on {name}: {}", problem.what));
        }
        print_progress(
            context.output,
            &format!("{name} is a member of {}, and has passed its self-test.", self.summary.cluster),
        );
        if !context.output.json && !context.output.quiet {
            print(context.output, |output| setup::print_advice(output, &self.summary.reminders));
        }
        Ok(())
    }

    fn extend_sites(&mut self, context: &mut Context<'_>, busy_web_ports: &[u16]) -> Result<(), CliError> {
        let role = if busy_web_ports.is_empty() { self.role } else { self.role.min(SiteRole::InstancesOnly) };
        let done = setup::extend_sites(context, &self.plan.name, role)?;

        self.summary.changed |= done.changed;
        for note in done.notes {
            self.note(context.output, note);
        }
        if done.changed && !busy_web_ports.is_empty() {
            let ports = units::list(busy_web_ports);
            self.note(context.output, format!("it runs no proxy, because another program listens on {ports}"));
        }
        Ok(())
    }

    /// `setup` opens the proxy's ports, and checks it, only on a host that has its definition.
    fn await_proxy_definition(&mut self) -> Result<(), ApiError> {
        let name = &self.plan.name;
        let deadline = Instant::now() + DEFINITION_TIMEOUT;
        while Instant::now() < deadline {
            if self.target.knows_proxy_of(name)? {
                return Ok(());
            }
            std::thread::sleep(DEFINITION_POLL);
            self.interrupt.check()?;
        }

        let what = format!("{name} runs no proxy yet");
        let next = "see `overlayctl status` on both hosts, and run this command again";
        Err(ApiError::new(Code::NotReady, what, "the proxy's definition has not reached it", next))
    }

    fn confirm(&self, prompt: String) -> Result<bool, ApiError> {
        if self.args.steps.yes { Ok(true) } else { self.interrupt.ask(move || setup::ask(&prompt)) }
    }

    fn record(&mut self, output: &mut Output, report: SetupReport) {
        for step in report.steps.iter().filter(|step| step.is_done()) {
            print_progress(output, &format!("done: {}", step.what));
        }
        for note in report.notes {
            self.note(output, format!("on {}: {note}", self.plan.name));
        }
        self.summary.changed |= report.changed;
        self.summary.reminders = report.reminders.iter().map(|text| format!("on {}: {text}", self.plan.name)).collect();
        self.summary.problems = report.problems;
    }

    fn note(&mut self, output: &Output, note: String) {
        if !self.summary.notes.contains(&note) {
            output.remark(&note);
            self.summary.notes.push(note);
        }
    }
}

/// The changes that `setup` may make. It cannot be asked before it is installed.
fn setup_steps(args: &NodeAddArgs, survey: &TargetSurvey) -> Vec<String> {
    let mut steps = Vec::new();
    if !args.steps.no_firewall {
        steps.push("open its firewall for the overlay, if that is closed");
        if survey.has_firewalld {
            steps.push("reload firewalld in that case, which drops any rules that were added without --permanent");
        }
    }
    if !args.steps.no_engines {
        steps.push("connect its container engines");
        // Without --yes, the restart has a prompt of its own.
        if survey.has_docker && !args.steps.no_restart && (args.steps.yes || args.steps.dry_run) {
            steps.push("restart Docker only if its DNS settings must change, which stops its containers");
        }
    }
    steps.into_iter().map(str::to_owned).collect()
}

/// The flags for every run of `setup` there.
fn setup_flags(args: &NodeAddArgs) -> Vec<&'static str> {
    let mut flags = vec!["--yes"];
    flags.extend(args.steps.no_firewall.then_some("--no-firewall"));
    flags.extend(args.steps.no_engines.then_some("--no-engines"));
    flags.extend(args.member.force.then_some("--force"));
    flags
}

/// A cloud's host does not know its public address, but the other end of its login does.
fn is_public_v4(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if !v4.is_private() && !v4.is_loopback() && !v4.is_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dry_run_names_the_reload_and_the_restart_unless_options_prevent_them() {
        let survey = TargetSurvey { has_docker: true, has_firewalld: true, ..TargetSurvey::default() };
        let mut dry_run = NodeAddArgs::default();
        dry_run.steps.dry_run = true;
        let steps = setup_steps(&dry_run, &survey).concat();
        assert!(steps.contains("reload firewalld") && steps.contains("restart Docker"), "{steps}");

        let mut sparing = dry_run;
        sparing.steps.no_firewall = true;
        sparing.steps.no_engines = true;
        sparing.member.force = true;
        assert!(setup_steps(&sparing, &survey).is_empty());
        assert_eq!(setup_flags(&sparing), ["--yes", "--no-firewall", "--no-engines", "--force"]);
    }
}
