//! `overlayctl proxy`, and the network namespace of a proxy.

mod replace_ca;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use overlay_control::api::{ApiError, Done, EndpointRequest, EndpointState, PROXY_NAME, ProxyInfo, call};
use overlay_control::codes::{Code, exit};
use overlay_plugins::attach::Namespace;
use overlay_routes::proxy::refuse_credentials;
use overlay_routes::site::{self, KeyTable};
use overlay_wire::definition::DefinitionKind;
use overlay_wire::edge::MAX_HOSTS;
use overlay_wire::gossip::LabelSet;
use serde_json::json;

use super::definition::{self, CurrentDefinitions, DefinitionDraft, EditBase, KeyEdits};
use super::{Context, endpoint, not_listed};
use crate::args::{ProxyArgs, ProxyCommand};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

/// The setting of a namespace that lets its proxy listen at ports 80 and 443.
const LOW_PORTS: (&str, &str) = ("ip_unprivileged_port_start", "0");
/// The setting that lets it reuse the ports of closed connections.
pub(super) const REUSE_PORTS: (&str, &str) = ("tcp_tw_reuse", "1");

/// How long a proxy's new host gets to start and to fetch the keys.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(60);
const HAND_OVER_POLL: Duration = Duration::from_millis(250);

/// The container in which a proxy runs.
pub(super) struct ProxyContainer<'a> {
    pub(super) endpoint: &'a str,
    pub(super) netns: &'a str,
    pub(super) labels: LabelSet,
    /// Keys and values below `net.ipv4`.
    pub(super) settings: &'a [(&'a str, &'a str)],
}

pub(super) fn run(context: &mut Context<'_>, verb: ProxyCommand) -> CliResult {
    match verb {
        ProxyCommand::Add(args) => return define(context, EditBase::Empty, &args),
        ProxyCommand::Set(args) => return define(context, EditBase::Active, &args),
        ProxyCommand::Rm(args) => return definition::remove(context, DefinitionKind::PROXY, &args),
        ProxyCommand::List => {
            let proxies = context.call(call::site::List)?.proxies;
            if context.output.json {
                context.output.object("proxy-list", &json!({ "proxies": proxies }))?;
            } else {
                context.output.table(&table(&proxies), "no proxies")?;
            }
        }
        ProxyCommand::Show { name } => {
            let draft = DefinitionDraft::read(context, DefinitionKind::PROXY, &name)?;
            let found = context.call(call::site::List)?.proxies.into_iter().find(|proxy| proxy.name == name);
            let proxy = found.ok_or_else(|| not_listed("proxy", &name))?;
            if context.output.json {
                context.output.object("proxy", &json!({ "proxy": proxy, "definition": draft.table }))?;
            } else {
                context.output.table(&table(&[proxy]), "")?;
                context.output.text(&format!("\n{}", draft.to_toml()))?;
            }
        }
        ProxyCommand::Addresses { name } => return print_addresses(context, name.as_deref()),
        ProxyCommand::Ca { local } => print_authorities(context, local)?,
        ProxyCommand::ReplaceCa { name } => return replace_ca::run(context, &name),
        ProxyCommand::Attach(netns) => {
            let labels = LabelSet::from([("proxy".to_owned(), own_proxy(context)?)]);
            attach(
                context,
                ProxyContainer {
                    endpoint: PROXY_NAME,
                    netns: &netns.name,
                    labels,
                    settings: &[LOW_PORTS, REUSE_PORTS],
                },
            )?;
        }
        ProxyCommand::Detach(netns) => detach(context, PROXY_NAME, &netns.name)?,
    }
    Ok(exit::OK)
}

fn define(context: &mut Context<'_>, start: EditBase, args: &ProxyArgs) -> CliResult {
    let key = definition::key(DefinitionKind::PROXY, &args.name)?;
    let settings = KeyEdits::parse(DefinitionKind::PROXY, &args.settings.set, &args.settings.unset)?;
    let done = format!("the proxy {} is defined; `overlayctl proxy list` shows where it runs", key.name);

    let named = settings.named_keys();

    let text_with = |hosts: &[String], current: &CurrentDefinitions| {
        let mut table = match start {
            EditBase::Empty => KeyTable::new(),
            EditBase::Active => current.parse(&key)?.ok_or_else(|| not_listed("proxy", &args.name))?,
        };
        definition::set_list(&mut table, "hosts", hosts);
        definition::set_list(&mut table, "public", &args.public);
        if (args.acme || args.acme_dns) && !table.get("acme").is_some_and(serde_json::Value::is_object) {
            table.insert("acme".to_owned(), json!({}));
        }
        if args.acme_dns {
            table["acme"]["challenge"] = "dns-01".into();
        }

        // A pasted token must not even reach the daemon.
        let text = settings.apply(table);
        let checked = site::table(&text).and_then(|table| refuse_credentials(&table));
        checked.map_err(|fault| definition::usage(DefinitionKind::PROXY, fault))?;
        Ok::<_, CliError>(Some(text))
    };

    // Only the hosts of a proxy get its keys, so the last one that has them stays until a new one does.
    let owners = if args.hosts.is_empty() { Vec::new() } else { authority_owners(context, &key.name) };
    let has_new_owner = |owners: &[String]| args.hosts.iter().any(|host| owners.contains(host));
    if !owners.is_empty() && !has_new_owner(&owners) && args.settings.trial.confirm.is_none() {
        let both: Vec<String> = owners.iter().take(1).chain(&args.hosts).take(MAX_HOSTS).cloned().collect();
        let updated =
            definition::update_naming(context, std::slice::from_ref(&key), None, Some(&named), |_, current| {
                Ok(vec![current.change(&key, text_with(&both, current)?)])
            })?;
        let Done { notes, .. } = updated.into_done(&format!("{} hands the keys of its authorities over", owners[0]));
        notes.iter().for_each(|note| context.output.remark(note));

        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
        while !has_new_owner(&authority_owners(context, &key.name)) && Instant::now() < deadline {
            std::thread::sleep(HAND_OVER_POLL);
        }
    }
    definition::write(context, &key, &args.settings.trial, &named, &done, |_, current| text_with(&args.hosts, current))
}

fn authority_owners(context: &mut Context<'_>, name: &str) -> Vec<String> {
    let proxies = context.call(call::site::List).map(|list| list.proxies).unwrap_or_default();
    proxies.into_iter().filter(|proxy| proxy.name == name).flat_map(|proxy| proxy.authority_holders).collect()
}

fn print_authorities(context: &mut Context<'_>, only_local: bool) -> Result<(), CliError> {
    let mut all = String::new();
    for proxy in context.call(call::site::List)?.proxies {
        all.extend(proxy.authorities.into_iter().filter(|_| !only_local).chain(proxy.local_authority));
    }

    if all.is_empty() {
        let (kind, next) = if only_local {
            ("local", "list your domains, as in `overlayctl proxy set NAME --set local_domains=home`")
        } else {
            ("inner", "add a site such as wiki.site.overlay.internal")
        };
        let why = format!("a proxy makes one a few seconds after it gets its first {kind} name");
        return Err(ApiError::new(Code::NotFound, format!("there is no {kind} authority"), why, next).into());
    }

    if context.output.json {
        context.output.object("proxy-ca", &json!({ "pem": all }))
    } else {
        context.output.text(&all)
    }
}

fn print_addresses(context: &mut Context<'_>, name: Option<&str>) -> CliResult {
    let mut proxies = context.call(call::site::List)?.proxies;
    proxies.retain(|proxy| name.is_none_or(|name| name == proxy.name));
    if let Some(name) = name.filter(|_| proxies.is_empty()) {
        return Err(not_listed("proxy", name));
    }
    if proxies.is_empty() {
        let next = "add one with `overlayctl proxy add`";
        return Err(ApiError::new(Code::NotFound, "there is no proxy", "none is defined in this cluster", next).into());
    }

    let hosts = || proxies.iter().flat_map(|proxy| &proxy.hosts);
    let addresses: BTreeSet<IpAddr> = hosts().flat_map(|host| &host.addresses).copied().collect();
    let missing: Vec<&String> = hosts().filter(|host| host.addresses.is_empty()).map(|host| &host.name).collect();
    if context.output.json {
        context.output.object("proxy-addresses", &json!({ "addresses": addresses, "missing_hosts": missing }))?;
    } else {
        context.output.lines(&addresses.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    }
    if missing.is_empty() {
        return Ok(exit::OK);
    }
    context.output.warn(&format!(
        "the list lacks {}, whose proxy is not running; `overlayctl proxy list` shows its state",
        units::list(&missing)
    ));
    Ok(exit::DEGRADED)
}

fn table(proxies: &[ProxyInfo]) -> TextTable {
    let mut table = TextTable::new(&["PROXY", "HOST", "STATE", "CALLS FROM", "PUBLIC", "ACME"]);
    for (proxy, host) in proxies.iter().flat_map(|proxy| proxy.hosts.iter().map(move |host| (proxy, host))) {
        let (state, acme) = (host.state.name().to_owned(), proxy.acme.clone().unwrap_or_default());
        table.row(vec![
            proxy.name.clone(),
            host.name.clone(),
            state,
            units::list(&host.addresses),
            units::list(&proxy.public),
            acme,
        ]);
    }
    table
}

/// The name of the proxy that this host belongs to.
fn own_proxy(context: &mut Context<'_>) -> Result<String, CliError> {
    let (host, proxies) = (context.call(call::Status)?.host.name, context.call(call::site::List)?.proxies);
    let proxy = proxies.into_iter().find(|proxy| proxy.hosts.iter().any(|it| it.name == host));
    let proxy = proxy.ok_or_else(|| {
        ApiError::new(
            Code::NotFound,
            "this host runs no proxy",
            format!("no proxy names {host}"),
            "add one with `overlayctl proxy add`",
        )
    })?;
    Ok(proxy.name)
}

/// Makes the namespace if it is missing, and attaches it. It is safe to repeat.
pub(super) fn attach(context: &mut Context<'_>, container: ProxyContainer<'_>) -> Result<(), CliError> {
    let ProxyContainer { endpoint: name, netns, labels, settings } = container;
    let namespace = Namespace::named(netns);
    if namespace.check().is_err() {
        ip_netns("add", netns)?;
    }
    let set = namespace.enter(|| {
        settings.iter().try_for_each(|(key, value)| std::fs::write(format!("/proc/sys/net/ipv4/{key}"), value))
    });
    set.flatten().map_err(|error| {
        ApiError::new(
            Code::Namespace,
            format!("cannot configure the namespace {netns}"),
            error.to_string(),
            "run this as root",
        )
    })?;
    match context.call(call::EndpointList)?.into_iter().find(|endpoint| endpoint.name == name) {
        Some(known)
            if known.state == EndpointState::Attached && namespace.is(&known.netns) && known.labels == labels =>
        {
            return context.output.note("unchanged");
        }
        Some(known) => _ = context.call(call::EndpointRemove { name: known.name })?,
        None => {}
    }
    let (name, interface, netns) = (name.to_owned(), "eth0".to_owned(), namespace.path().display().to_string());
    let lease = endpoint::link(
        context,
        &namespace,
        EndpointRequest { name, interface, netns, labels, ..EndpointRequest::default() },
    )?;
    context.output.note(&format!("the proxy connects from {}", units::list(&lease.addresses)))
}

/// Removes a proxy's endpoint and its namespace.
pub(super) fn detach(context: &mut Context<'_>, endpoint: &str, netns: &str) -> Result<(), ApiError> {
    // Without a daemon, the link goes with its namespace.
    let _ = context.call(call::EndpointRemove { name: endpoint.to_owned() });
    if Namespace::named(netns).check().is_ok() { ip_netns("delete", netns) } else { Ok(()) }
}

fn ip_netns(verb: &str, name: &str) -> Result<(), ApiError> {
    let why = match Command::new("ip").args(["netns", verb, name]).output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => error.to_string(),
    };
    Err(ApiError::new(
        Code::Namespace,
        format!("`ip netns {verb} {name}` failed"),
        why,
        "run this as root, with iproute2 installed",
    ))
}
