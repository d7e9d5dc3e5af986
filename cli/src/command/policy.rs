//! `overlayctl policy`.

use std::collections::BTreeSet;
use std::io::Read;
use std::net::IpAddr;
use std::path::Path;

use overlay_control::api::{
    ApiError, DomainTest, Done, PolicyTest, PolicyTestResult, PolicyTestVerdict, PolicyView, call,
};
use overlay_control::codes::{Code, exit};
use overlay_control::{check_default_line, check_rules};
use overlay_dataplane::{CompiledPolicy, PolicyWarning};
use overlay_wire::membership::document::MAX_RULES_BYTES;
use overlay_wire::policy::{DefaultPolicy, PolicyFile, PolicyFileError, PolicySet, RequestCheck};

use super::{Context, cluster_policy, flow, names, recording, shadow};
use crate::args::{NameOr, PolicyCommand};
use crate::output::{CliError, CliResult, Output};

pub(super) fn run(context: &mut Context<'_>, verb: PolicyCommand) -> CliResult {
    match verb {
        PolicyCommand::Show => {
            let policy = context.call(call::PolicyShow)?;
            if context.output.json {
                context.output.object("policy", &policy)?;
            } else {
                show(context.output, &policy)?;
            }
            Ok(exit::OK)
        }
        PolicyCommand::Check { file } => check(context, &read(&file)?),
        PolicyCommand::Apply { file, confirm, local: false, reset: _ } => {
            let text = file.as_deref().map(read).transpose()?.map(|file| file.text).unwrap_or_default();
            cluster_policy::apply(context, text, confirm)
        }
        PolicyCommand::Apply { file, confirm: _, local: true, reset: _ } => apply_local(context, file.as_deref()),
        PolicyCommand::Confirm => cluster_policy::confirm(context),
        PolicyCommand::Rollback { revision, confirm } => cluster_policy::roll_back(context, revision, confirm),
        PolicyCommand::Status => cluster_policy::status(context),
        PolicyCommand::Diff { file } => {
            let policy = file.as_deref().map(read_unchecked).transpose()?.map(|file| file.policy);
            cluster_policy::diff(context, policy)
        }
        PolicyCommand::Record { time, stop, delete } => recording::record(context, time, stop, delete),
        PolicyCommand::Suggest { project, missing: false } => recording::suggest(context, project.as_deref()),
        PolicyCommand::Suggest { missing: true, .. } => recording::suggest_missing(context),
        PolicyCommand::Try { file } => recording::try_policy(context, &read(&file)?.policy),
        PolicyCommand::Shadow { file: Some(file), .. } => shadow::replace(context, Some(read(&file)?.text)),
        PolicyCommand::Shadow { stop: true, .. } => shadow::replace(context, None),
        PolicyCommand::Shadow { enforce: true, confirm, .. } => shadow::enforce(context, confirm),
        PolicyCommand::Shadow { .. } => shadow::list(context),
        PolicyCommand::Test { from, to, protocol, source_port, local: _ } => {
            let sources = names::candidates(context, &from)?;
            let verdict = match (names::candidates(context, &to), to) {
                (Err(CliError::Api(unknown)), NameOr::Name(name))
                    if name.contains('.') || name.starts_with("domain:") =>
                {
                    let source = sources.first().ok_or(unknown.clone())?.address;
                    test_domain(context, packet(source, source, &protocol, source_port)?, name, unknown)?
                }
                (destinations, _) => {
                    let (from, to) = names::pair(context, &sources, &destinations?)?;
                    context.call(call::PolicyTest(packet(from, to, &protocol, source_port)?))?
                }
            };
            show_verdict(context, &verdict)
        }
    }
}

/// Prints the warnings about a policy. Only a member's daemon knows which hosts, networks and services exist.
fn check(context: &mut Context<'_>, PolicyFile { policy, .. }: &PolicyFile) -> CliResult {
    let is_absent = |error: &ApiError| {
        matches!(Code::from_name(&error.code), Some(Code::NotRunning | Code::NotMember | Code::Permission))
    };
    let (mut notes, absence) = match context.call(call::PolicyCheck { policy: policy.clone() }) {
        Ok(Done { notes, .. }) => (notes, None),
        Err(CliError::Api(error)) if is_absent(&error) => (warnings_without_names(policy), Some(error.what)),
        Err(failure) => return Err(failure),
    };
    add_warnings(&mut notes, policy);
    let (output, rules) = (&mut *context.output, policy.rules.len());
    if output.json {
        let checked = serde_json::json!({ "rules": rules, "notes": notes, "names_checked": absence.is_none() });
        output.object("policy-check", &checked)?;
        return Ok(exit::OK);
    }
    output.note(&format!("no problems, rules: {rules}"))?;
    notes.iter().try_for_each(|note| output.note(&format!("  {note}")))?;
    if let Some(absence) = absence {
        output.flush()?;
        output.remark(&format!("names of hosts, networks and services were not checked: {absence}"));
    }
    Ok(exit::OK)
}

/// Adds the warnings about misread words, unless the daemon gave them already.
fn add_warnings(notes: &mut Vec<String>, policy: &PolicySet) {
    let given: BTreeSet<String> = notes.iter().cloned().collect();
    notes.extend(policy.doubts().iter().map(ToString::to_string).filter(|doubt| !given.contains(doubt)));
}

/// The warnings that hold in every cluster. The compiler sets a rule with an unknown name aside, so it causes no others.
fn warnings_without_names(policy: &PolicySet) -> Vec<String> {
    let compiled = CompiledPolicy::compile(policy, &|_: &str| None);
    let holds =
        |warning: &&PolicyWarning| matches!(warning, PolicyWarning::Families { .. } | PolicyWarning::Shadowed { .. });
    compiled.warnings().iter().filter(holds).map(ToString::to_string).collect()
}

/// Replaces this host's own policy.
fn apply_local(context: &mut Context<'_>, file: Option<&Path>) -> CliResult {
    let file = file.map(read).transpose()?;
    if let Some(file) = file.as_ref().filter(|file| !file.has_default) {
        check_default_line(file, own_default(context)?)?;
    }

    let policy = file.map(|file| file.policy);
    let done = match &policy {
        Some(policy) => format!("policy applied, rules: {}", policy.rules.len()),
        None => "policy as in the configuration file".to_owned(),
    };
    let Done { changed, mut notes } = context.call(call::PolicyApply { policy: policy.clone() })?;
    if let Some(policy) = &policy {
        add_warnings(&mut notes, policy);
    }
    if context.output.json {
        context.output.object("change", &serde_json::json!({ "changed": changed, "notes": notes }))?;
        return Ok(exit::OK);
    }
    context.output.note(if changed { &done } else { "unchanged" })?;
    // For example, warnings about rules that can never match.
    notes.iter().try_for_each(|note| context.output.note(&format!("  {note}")))?;
    Ok(exit::OK)
}

/// Returns the default of this host's own policy, even while the cluster's is active.
fn own_default(context: &mut Context<'_>) -> Result<DefaultPolicy, CliError> {
    let active = context.call(call::PolicyShow)?;
    match active.cluster {
        None => Ok(active.policy.default),
        Some(_) => Ok(context.call(call::cluster_policy::Texts)?.local.default),
    }
}

fn show(output: &mut Output, view: &PolicyView) -> Result<(), CliError> {
    let origin = match view.cluster {
        Some(revision) => format!("cluster revision {revision}"),
        None => view.origin.clone(),
    };
    output.line(&format!("default {} ({origin}, revision {})", view.policy.default, view.revision))?;
    for (index, rule) in view.policy.rules.iter().enumerate() {
        let hits = view.hits.get(index).map(|hits| format!("  # {hits} hits")).unwrap_or_default();
        let more = if view.in_kernel.contains(&(index as u32 + 1)) { ", and those in the kernel" } else { "" };
        output.line(&format!("{:>3}  {rule}{hits}{more}", index + 1))?;
    }
    Ok(())
}

/// Reads a policy that is meant to be used.
fn read(path: &Path) -> Result<PolicyFile, CliError> {
    let file = read_unchecked(path)?;
    check_rules(&file.policy.rules)?;
    Ok(file)
}

fn read_unchecked(path: &Path) -> Result<PolicyFile, CliError> {
    parse(path, &read_file(path)?)
}

fn read_file(path: &Path) -> Result<String, CliError> {
    let refused =
        |why: String, next: &str| ApiError::new(Code::Io, format!("cannot read {}", path.display()), why, next);
    // Read one extra byte to detect a file that is too long. Truncating is unsafe: it may end with `default deny`.
    let most = MAX_RULES_BYTES as u64 + 1;
    let mut bytes = Vec::new();
    let read = if path == Path::new("-") {
        std::io::stdin().take(most).read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(most).read_to_end(&mut bytes))
    };
    let length = read.map_err(|error| refused(error.to_string(), "check the path"))?;
    if length > MAX_RULES_BYTES {
        let why =
            format!("it is too large: a policy has at most {} KiB of text, comments included", MAX_RULES_BYTES >> 10);
        let next = "use fewer rules: prefixes, labels and networks each cover many addresses";
        return Err(refused(why, next).into());
    }
    String::from_utf8(bytes).map_err(|error| refused(error.to_string(), "write the rules as UTF-8 text").into())
}

fn parse(path: &Path, text: &str) -> Result<PolicyFile, CliError> {
    text.parse().map_err(|error| {
        let next = match error {
            PolicyFileError::Empty => {
                "write `default members`, `default open` or `default deny` into it if it is to have no rules; `overlayctl policy \
                 rollback 0` ends the cluster's policy"
            }
            PolicyFileError::Line(_) => {
                "one rule per line, as in `allow tcp/443 from any to 10.42.1.0/24`; `default members` sets the default"
            }
        };
        ApiError::new(Code::Policy, format!("{} holds no policy", path.display()), format!("{error}"), next).into()
    })
}

fn packet(from: IpAddr, to: IpAddr, text: &str, source_port: u16) -> Result<PolicyTest, CliError> {
    let usage = |what: String| {
        let why = "expected tcp/PORT, udp/PORT, sctp/PORT, icmp, icmpv6 or a protocol number";
        CliError::from(ApiError::new(
            Code::Usage,
            what,
            why,
            "write `overlayctl policy test 10.42.1.5 10.42.2.7 tcp/443`",
        ))
    };
    if from.is_ipv4() != to.is_ipv4() {
        return Err(usage(format!("{from} and {to} are of different families")));
    }
    let (name, port) = match text.split_once('/') {
        Some((name, port)) => (name, Some(port.parse::<u16>().map_err(|_| usage(format!("`{port}` is not a port")))?)),
        None => (text, None),
    };
    // `icmp` means the ICMP of the address's family, so that the default works for both.
    let name = if name == "icmp" && from.is_ipv6() { "icmpv6" } else { name };
    let protocol = flow::protocol(name)?;
    let has_ports = overlay_wire::packet::protocol::has_ports(protocol);
    // SCTP by its number has never needed a port.
    if has_ports != port.is_some() && name != "132" {
        return Err(usage(format!("`{text}` {}", if has_ports { "has no port" } else { "cannot have a port" })));
    }
    Ok(PolicyTest { from, to, protocol, port, source_port: has_ports.then_some(source_port) })
}

/// Judges a packet as one to a domain. If that does not exist either, the name stays `unknown`.
fn test_domain(
    context: &mut Context<'_>,
    packet: PolicyTest,
    to: String,
    unknown: ApiError,
) -> Result<PolicyTestResult, CliError> {
    let test =
        DomainTest { from: packet.from.to_string(), to, protocol: packet.protocol, port: packet.port.unwrap_or(0) };
    match context.call(call::DomainTest(test)) {
        Err(CliError::Api(error)) if error.code == Code::NotFound.name() => Err(unknown.into()),
        verdict => verdict,
    }
}

fn show_verdict(context: &mut Context<'_>, verdict: &PolicyTestResult) -> CliResult {
    let code = if verdict.verdict == PolicyTestVerdict::Allow { exit::OK } else { exit::DENIED };
    if context.output.json {
        context.output.object("policy-test", verdict)?;
        return Ok(code);
    }
    let PolicyTestResult { verdict, rule, reason, from_owner, to_owner, steps, checks } = verdict;
    let word = match verdict {
        PolicyTestVerdict::Allow => "allow",
        PolicyTestVerdict::Deny => "deny",
        PolicyTestVerdict::Reject => "reject",
    };
    match rule {
        Some(rule) => {
            context.output.line(&format!("{word} by rule {}: {}", rule.number, rule.rule))?;
            context.output.line(&format!("  why   {reason}"))?;
        }
        None => context.output.line(&format!("{word}: {reason}"))?,
    }
    for (name, owner) in [("from", from_owner), ("to", to_owner)] {
        if let Some(owner) = owner {
            context.output.line(&format!("  {name:<5} {owner}"))?;
        }
    }
    steps.iter().try_for_each(|step| context.output.line(&format!("  step  {step}")))?;
    checks.iter().try_for_each(|check| context.output.line(&format!("  http  {}", describe_check(check))))?;
    Ok(code)
}

/// One of the rules for a connection's requests.
pub(super) fn describe_check(RequestCheck { by, action, requests, is_audited }: &RequestCheck) -> String {
    let requests = requests.as_ref().map_or("all others".to_owned(), ToString::to_string);
    format!("{action} {requests}{} ({by})", if *is_audited { ", on audit" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sctp_by_its_number_needs_no_port() {
        let address = IpAddr::from([10, 42, 0, 4]);
        let is_taken = |text| packet(address, address, text, 1000).is_ok();
        assert_eq!(["132", "132/9", "sctp/9", "sctp"].map(is_taken), [true, true, true, false]);
    }

    #[test]
    fn empty_file_changes_nothing_and_says_what_to_write() {
        match parse(Path::new("e"), "# failed export\n") {
            Err(CliError::Api(error)) => {
                assert_eq!((error.code.as_str(), error.what.as_str()), ("POLICY", "e holds no policy"));
                assert!(error.next.contains("`default members`"), "{error}");
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn policy_too_long_to_be_read_whole_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("rules.txt");
        let end = "default deny\n";
        let text = format!("{}\n{end}", "#".repeat(MAX_RULES_BYTES - end.len() - 1));
        std::fs::write(&file, &text).expect("a file");
        assert_eq!(read_file(&file).expect("it just fits"), text);
        std::fs::write(&file, format!("#{text}")).expect("a file");
        match read_file(&file) {
            Err(CliError::Api(error)) => assert!(error.why.contains("512 KiB"), "{error}"),
            other => panic!("{other:?}"),
        }
    }
}
