//! `overlayctl endpoint`: attach and detach network namespaces.

pub(super) mod containers;

use overlay_control::api::{
    ApiError, Done, EndpointInfo, EndpointLease, EndpointRequest, EndpointState, LabelChange, call,
};
use overlay_control::codes::{Code, exit};
use overlay_plugins::attach::{self as netns_attach, Namespace, NamespaceLock, RoutePlan, RouteQuery};
use overlay_wire::ShellWord;
use overlay_wire::gossip::names::is_label;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use overlay_wire::gossip::{LabelSet, WeakLabels};

use self::containers::{COLUMN, LocalContainers, WithContainer, change_links};
use super::{Context, not_listed};
use crate::args::{EndpointAddArgs, EndpointCommand};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: EndpointCommand) -> CliResult {
    match verb {
        EndpointCommand::Add(add) => attach(context, add),
        EndpointCommand::Rm { name } => detach(context, &name),
        EndpointCommand::Label { name, labels } => {
            let change = change(name, labels)?;
            let done = format!("changed the labels of {}", change.endpoint);
            let links = LocalContainers::ask_or_empty(context).links(context, &change.endpoint)?;
            change_links(context, links, &done, |context, endpoint| {
                context.call(call::EndpointLabel(LabelChange { endpoint, ..change.clone() }))
            })
        }
        EndpointCommand::List { wide } => {
            let containers = LocalContainers::ask(context)?;
            if context.output.json {
                let endpoints: Vec<_> = containers.endpoints.iter().map(with_container).collect();
                context.output.object("endpoint-list", &serde_json::json!({ "endpoints": endpoints }))?;
            } else {
                let mut table = containers.remove_unused_column(table(&containers.endpoints));
                // Engines give endpoints and namespaces long names, which nobody types.
                if !wide
                    && table.width() > context.output.width()
                    && containers.endpoints.iter().any(|it| it.container().is_some())
                {
                    table = narrow_table(&containers.endpoints);
                }

                if wide && !table.is_empty() {
                    context.output.lines(&table.lines())?;
                } else {
                    context.output.table(&table, "no endpoints")?;
                }
            }
            Ok(exit::OK)
        }
        EndpointCommand::Show { name } => {
            let links = LocalContainers::ask(context)?.find(context, &name).all();
            if links.is_empty() {
                return Err(not_listed("endpoint", &name));
            }
            links.into_iter().try_for_each(|link| show(context, link))?;
            Ok(exit::OK)
        }
    }
}

fn detach(context: &mut Context<'_>, word: &str) -> CliResult {
    let containers = LocalContainers::ask_or_empty(context);
    let links = containers.links(context, word)?;
    let mut known = containers.endpoints;
    change_links(context, links, &format!("endpoint {word} detached"), |context, name| {
        let link = known.iter().find(|one| one.name == name).cloned();
        let _lock = link.as_ref().map(|link| NamespaceLock::take(&Namespace::named(&link.netns)));
        let answer = context.call(call::EndpointRemove { name })?;
        if let Some(link) = &link {
            netns_attach::clean(link, &known);
            known.retain(|one| one.name != link.name);
        }
        Ok(answer)
    })
}

fn with_container(endpoint: &EndpointInfo) -> WithContainer<'_, EndpointInfo> {
    WithContainer { item: endpoint, container: endpoint.container().map(str::to_owned) }
}

fn show(context: &mut Context<'_>, endpoint: EndpointInfo) -> Result<(), CliError> {
    if context.output.json {
        // The schema `endpoint` is the lease that `endpoint add` prints.
        return context.output.object("endpoint-show", &with_container(&endpoint));
    }
    let mut fields = Vec::new();
    fields.extend(endpoint.container().map(|name| ("container", name.to_owned())));
    if !endpoint.names.is_empty() {
        fields.push(("names", units::list(&endpoint.names)));
    }
    fields.extend([
        ("network", endpoint.network.unwrap_or_else(|| DEFAULT_NETWORK.to_owned())),
        ("addresses", units::list(&endpoint.addresses)),
        ("link", endpoint.host_interface),
        ("inside", endpoint.interface),
        ("namespace", endpoint.netns),
        ("owner", units::or_dash(endpoint.owner)),
        ("labels", units::pairs(&endpoint.labels)),
    ]);
    if let Some(weak) = endpoint.weak_labels.filter(|weak| !weak.is_empty()) {
        let listed = Vec::from_iter(weak.entries().map(String::as_str)).join(",");
        fields.push(("weak", format!("{listed} (only `deny` and `reject` match these labels)")));
    }
    context.output.fields(&format!("endpoint {}: {}", endpoint.name, state(endpoint.state)), &fields)
}

fn state(state: EndpointState) -> &'static str {
    match state {
        EndpointState::Prepared => "prepared",
        EndpointState::Attached => "attached",
        EndpointState::Gone => "gone",
    }
}

/// An image brings too many weak labels for a table, so only `endpoint show` lists them.
fn labels_cell(endpoint: &EndpointInfo) -> String {
    let real = units::pairs(&endpoint.labels);
    match endpoint.weak_labels.iter().flat_map(WeakLabels::entries).count() {
        0 => real,
        count => format!("{real} (+{count} weak)"),
    }
}

fn narrow_table(endpoints: &[EndpointInfo]) -> TextTable {
    let renamed = |endpoint: &EndpointInfo| EndpointInfo {
        name: endpoint.container().unwrap_or(&endpoint.name).to_owned(),
        ..endpoint.clone()
    };
    let mut table = table(&endpoints.iter().map(renamed).collect::<Vec<_>>());
    for header in [COLUMN, "LINK", "INSIDE", "NAMESPACE"] {
        table.remove_column(header);
    }
    table
}

fn table(endpoints: &[EndpointInfo]) -> TextTable {
    let mut table =
        TextTable::new(&["ENDPOINT", COLUMN, "STATE", "NETWORK", "ADDRESSES", "LINK", "INSIDE", "NAMESPACE", "LABELS"]);
    for endpoint in endpoints {
        table.row(vec![
            endpoint.name.clone(),
            endpoint.container().unwrap_or_default().to_owned(),
            state(endpoint.state).to_owned(),
            endpoint.network.clone().unwrap_or_else(|| DEFAULT_NETWORK.to_owned()),
            units::list(&endpoint.addresses),
            endpoint.host_interface.clone(),
            endpoint.interface.clone(),
            endpoint.netns.clone(),
            labels_cell(endpoint),
        ]);
    }
    table
}

fn attach(context: &mut Context<'_>, add: EndpointAddArgs) -> CliResult {
    let namespace = match (&add.netns, add.pid) {
        (Some(netns), _) => Namespace::named(netns),
        (None, Some(pid)) => Namespace::of_process(pid),
        (None, None) => Namespace::named(add.name.as_deref().ok_or_else(missing)?),
    };
    namespace.check()?;
    // A single argument is the namespace, which may be a path.
    let alone = add.name.as_deref().filter(|_| add.netns.is_none() && add.pid.is_none()).map(netns_attach::base_name);
    let name = match alone.or(add.name).or_else(|| add.netns.as_deref().map(netns_attach::base_name)) {
        Some(name) => name,
        None => format!("pid-{}", add.pid.unwrap_or_default()),
    };
    let request = EndpointRequest {
        engine: None,
        name,
        interface: add.interface,
        netns: namespace.path().display().to_string(),
        addresses: add.addresses,
        every_family: false,
        owner: None,
        network: add.network,
        labels: labels(add.labels)?,
        weak_labels: None,
        labels_awaited: false,
        ..EndpointRequest::default()
    };
    let lease = link(context, &namespace, request)?;
    report(context, &lease)
}

/// Gives a namespace its link, or leaves it as it was.
pub(super) fn link(
    context: &mut Context<'_>,
    namespace: &Namespace,
    request: EndpointRequest,
) -> Result<EndpointLease, CliError> {
    let _lock = NamespaceLock::take(namespace)?;
    let route_query = RouteQuery::run(namespace);
    let lease = context.call(call::EndpointPrepare(request))?;
    let shared = RoutePlan::find(route_query, namespace, &lease, |request| context.call(request));
    let configured =
        shared.and_then(|sharing| netns_attach::configure(namespace, &lease, None, &sharing).map_err(Into::into));
    if let Err(error) = configured {
        // The daemon removes its end, which removes the other too. If the daemon is gone, we do it.
        if context.call(call::EndpointAbort { lease: lease.lease }).is_err() {
            netns_attach::remove_link(&lease);
        }
        return Err(error);
    }
    match context.call(call::EndpointCommit { lease: lease.lease }) {
        Ok(Done { .. }) => Ok(lease),
        Err(failure) => {
            netns_attach::remove_link(&lease);
            Err(failure)
        }
    }
}

/// Parses labels from the command line.
pub(super) fn labels(args: Vec<String>) -> Result<LabelSet, ApiError> {
    let pair = |word: String| match word.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => Err(no_label(&word, "a label is KEY=VALUE")),
    };
    args.into_iter().map(pair).collect()
}

/// Parses which labels to add and which to remove.
fn change(endpoint: String, args: Vec<String>) -> Result<LabelChange, ApiError> {
    let (given, taken): (Vec<String>, Vec<String>) = args.into_iter().partition(|word| word.contains('='));
    let key = |word: String| match word.strip_suffix('-') {
        Some(key) if !key.is_empty() => Ok(key.to_owned()),
        _ => Err(no_label(&word, "a label is KEY=VALUE, and KEY- removes it")),
    };
    let remove = taken.into_iter().map(key).collect::<Result<_, _>>()?;
    Ok(LabelChange { endpoint, set: labels(given)?, remove, weak_labels: None })
}

fn no_label(word: &str, why: &str) -> ApiError {
    let shown: String = word.chars().take(64).flat_map(char::escape_debug).collect();
    ApiError::new(Code::Usage, format!("`{shown}` is not a label"), why, "write it as in role=web")
}

fn missing() -> ApiError {
    ApiError::new(
        Code::Usage,
        "no namespace given",
        "an endpoint is a network namespace",
        "add --netns NAME or --pid PID",
    )
}

fn report(context: &mut Context<'_>, lease: &EndpointLease) -> CliResult {
    if context.output.json {
        context.output.object("endpoint", lease)?;
    } else {
        let addresses = units::list(&lease.addresses);
        context.output.note(&format!("endpoint {} attached: {} has {addresses}", lease.name, lease.interface))?;
    }
    let name = &lease.name;
    if !is_label(&name.to_ascii_lowercase()) {
        context.output.remark(&format!("{name} has no DNS name below `ctr`, because such a name is one label without dots; give it one with `overlayctl dns name {} NAME`", ShellWord(&name)));
    }
    Ok(exit::OK)
}
