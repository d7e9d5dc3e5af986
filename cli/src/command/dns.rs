//! `overlayctl dns`: the DNS server, endpoint names, and the host's own resolver.

use std::path::Path;
use std::process::{Command, Stdio};

use overlay_control::api::{ApiError, call};
use overlay_control::codes::{Code, exit};

use super::Context;
use super::endpoint::containers::{LocalContainers, change_links};
use crate::args::DnsCommand;
use crate::output::CliResult;
use crate::units;

/// Exists while systemd-resolved is running.
const RESOLVED: &str = "/run/systemd/resolve/stub-resolv.conf";
/// The configuration key that overrides the name of the overlay's device.
const INTERFACE_KEY: &str = "overlay.interface";

pub(super) fn run(context: &mut Context<'_>, verb: DnsCommand) -> CliResult {
    match verb {
        DnsCommand::Status => {
            let status = context.call(call::dns::Status)?;
            if context.output.json {
                context.output.object("dns-status", &status)?;
                return Ok(exit::OK);
            }
            let shown =
                |servers: &[std::net::IpAddr]| if servers.is_empty() { "-".to_owned() } else { units::list(servers) };
            for line in [
                format!("domain      {}", status.domain),
                format!("servers     {}", shown(&status.servers)),
                format!("forward to  {}", shown(&status.forward)),
                format!("names       {} hosts, {} containers", status.hosts, status.containers),
                format!(
                    "queries     {} answered, {} passed on, {} refused",
                    status.answered, status.forwarded, status.refused
                ),
            ] {
                context.output.text(&format!("{line}\n"))?;
            }
            if let Some(domain) = &status.cluster_domain {
                context.output.text(&format!("kubernetes  {domain} is passed on to the cluster's DNS\n"))?;
            }
            Ok(exit::OK)
        }
        DnsCommand::Name { endpoint, names } => {
            let done =
                format!("{endpoint} is named {}", if names.is_empty() { "-".to_owned() } else { names.join(", ") });
            let links = LocalContainers::ask_or_empty(context).links(context, &endpoint)?;
            change_links(context, links, &done, |context, endpoint| {
                context.call(call::dns::SetNames { endpoint, names: names.clone() })
            })
        }
        DnsCommand::Host { undo } => host(context, undo),
    }
}

fn host(context: &mut Context<'_>, undo: bool) -> CliResult {
    let status = context.call(call::dns::Status)?;
    let interface = context.call(call::ConfigShow)?.into_iter().find(|setting| setting.key == INTERFACE_KEY);
    let interface = interface.map_or_else(|| "overlay0".to_owned(), |setting| setting.value);
    if Path::new(RESOLVED).exists() {
        let servers: Vec<String> = status.servers.iter().map(ToString::to_string).collect();
        let mut commands = vec![vec!["revert".to_owned(), interface.clone()]];
        if !undo {
            let domains = [&status.domain].into_iter().chain(&status.cluster_domain).map(|domain| format!("~{domain}"));
            commands = vec![
                [vec!["dns".to_owned(), interface.clone()], servers].concat(),
                ["domain".to_owned(), interface.clone()].into_iter().chain(domains).collect(),
                vec!["default-route".to_owned(), interface, "false".to_owned()],
            ];
        }
        for args in commands {
            resolvectl(&args)?;
            context.output.note(&format!("resolvectl {}", args.join(" ")))?;
        }
        return Ok(exit::OK);
    }
    let server = status.servers.first().map(ToString::to_string).unwrap_or_default();
    if server.is_empty() {
        let why = "this host does not answer DNS queries";
        return Err(
            ApiError::new(Code::Unsupported, "there is no server to ask", why, "see `overlayctl status`").into()
        );
    }
    let verb = if undo { "remove these lines from" } else { "add these lines at the top of" };
    context.output.text(&format!(
        "systemd-resolved does not run here, and overlayctl does not write resolv.conf; {verb} /etc/resolv.conf:\n\
         nameserver {server}\nsearch ctr.{}\n",
        status.domain
    ))?;
    Ok(exit::OK)
}

fn resolvectl(args: &[String]) -> Result<(), ApiError> {
    let failed = |why: String| {
        let next = remedy(&why);
        ApiError::new(Code::Io, format!("`resolvectl {}` failed", args.join(" ")), why, next)
    };
    let output = Command::new("resolvectl").args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}

/// Suggests a fix for an error from `resolvectl`.
fn remedy(why: &str) -> &'static str {
    if why.contains("is managed") {
        return "systemd-networkd manages the overlay's device, and `networkctl status` names the .network file that matches it: set \
                Unmanaged=yes under [Link] there and run this again, or set DNS= and Domains= there to what `overlayctl dns status` shows";
    }
    "run it as root; `resolvectl status` shows what is set"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_that_networkd_manages_gets_advice_of_its_own() {
        assert!(remedy("Failed to set DNS configuration: Link overlay0 is managed.").contains("Unmanaged=yes"));
        assert!(remedy("Failed to set DNS configuration: Access denied").contains("as root"));
    }
}
